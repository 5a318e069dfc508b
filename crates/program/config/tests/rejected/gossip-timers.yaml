cluster: { name: shop, replicas: 1, ownership: derived }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
gossip: { seeds: ["127.0.0.1:7946"], probe_interval: 500ms, probe_timeout: 1s, anti_entropy_interval: 1m, forget_after: 30s }
