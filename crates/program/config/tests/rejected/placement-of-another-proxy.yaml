cluster: { name: shop, replicas: 3, ownership: claimed, placement: nginx, hash_seed: 7, partitions: 16384, tokens: 9 }
gossip: { seeds: ["127.0.0.1:8301"] }
routes: [{ match: { path: "/users/{id}/**" }, key: { path: id } }]
