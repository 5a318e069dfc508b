cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n4, data_dir: ./data/n4, bootstrap: [n1, n2, n3] }
