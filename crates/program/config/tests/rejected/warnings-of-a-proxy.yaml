cluster: { name: shop, replicas: 1, ownership: derived }
listen: { gossip: 127.0.0.1:7946 }
routes:
  - { name: all, key: { host: true } }
  - { match: { path: "/kv/{key}" }, key: { path: key } }
