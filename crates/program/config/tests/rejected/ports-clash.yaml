cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ./data/n1 }
listen: { data: 0.0.0.0:8080, admin: 127.0.0.1:8080, peer: 127.0.0.1:8082, gossip: 127.0.0.1:8082 }
