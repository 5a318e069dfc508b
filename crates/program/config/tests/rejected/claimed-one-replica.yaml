cluster: { name: shop, replicas: 1, ownership: claimed }
node: { id: n1, data_dir: ./data/n1, bootstrap: [n1] }
listen: { peer: 127.0.0.1:8082 }
