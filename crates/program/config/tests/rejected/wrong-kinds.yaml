cluster: shop
gossip: [ "127.0.0.1:7946" ]
routes: { match: { path: "/kv/{key}" } }
upstream: { retries: [1] }
hold: { time: { seconds: 1 } }
trusted: 10.0.0.0/8
