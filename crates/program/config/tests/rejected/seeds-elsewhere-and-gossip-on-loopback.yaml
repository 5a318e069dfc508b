cluster: { name: shop, replicas: 1, ownership: derived }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
gossip: { seeds: ["10.0.0.2:7946"] }
