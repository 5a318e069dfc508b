cluster: { name: shop, replicas: 3, ownership: claimed }
node: { id: n1, data_dir: ./data/n1 }
