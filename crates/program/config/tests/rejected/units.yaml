cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
upstream: { connect_timeout: 10, total_timeout: 15M, head_timeout: soon, idle_timeout: -1s, replay_bytes: 64 }
hold: { time: 5 parsecs, bytes: 64mib, requests: 10k }
