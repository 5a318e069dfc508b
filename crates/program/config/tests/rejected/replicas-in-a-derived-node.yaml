cluster: { name: shop, replicas: 3, ownership: derived }
node: { id: n1, data_dir: ./data/n1 }
