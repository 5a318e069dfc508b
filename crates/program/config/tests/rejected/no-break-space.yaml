cluster:
  name: shop
  replicas: 3
  ownership: claimed
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { key: { host: true } } ]
