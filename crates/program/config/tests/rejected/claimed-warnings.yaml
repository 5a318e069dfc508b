cluster: { name: shop, replicas: 2, ownership: claimed }
node: { id: n1, data_dir: ./data/n1, bootstrap: [n1] }
listen: { peer: 127.0.0.1:8082 }
ownership: { lease: 8s }
