cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes:
  - match: { path: /kv/{key} }
    key: { path: key }
