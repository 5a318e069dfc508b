cluster: { name: shop, replicas: 3, ownership: derived }
gossip: { seeds: ["10.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key }, reads: confirmed } ]
