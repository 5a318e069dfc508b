cluster: { name: shop, replicas: 1, ownership: derived }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
gossip: { seeds: ["127.0.0.1", ":7946", "node-1.example:0", "node-1.example:7946", "http://n1:7946", "[::1]:7946"] }
