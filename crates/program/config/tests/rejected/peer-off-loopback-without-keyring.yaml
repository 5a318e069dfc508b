cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ./data/n1 }
listen: { data: 0.0.0.0:8080, admin: 0.0.0.0:8081, peer: 0.0.0.0:8082, gossip: 0.0.0.0:7946 }
