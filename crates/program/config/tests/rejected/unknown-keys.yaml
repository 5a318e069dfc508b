cluster: { name: shop, replica: 1, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
upstreams: { retries: 1 }
upstream: { conect_timeout: 1s, compression: true, idle-timeout: 1s }
hold: { tiem: 1s }
edge: { worker: 2 }
colour: blue
