cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
listen: { data: ":8080", admin: "localhost:8081", gossip: 127.0.0.1, advertise: 0.0.0.0 }
