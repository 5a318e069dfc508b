cluster: { name: shop, replicas: 3, ownership: claimed }
node: { id: n1, data_dir: ./data/n1, bootstrap: [n1, n2, n3] }
listen: { peer: 0.0.0.0:8082 }
