cluster: { name: shop, replicas: 3, ownership: claimed }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
ownership: { lease: 2s }
