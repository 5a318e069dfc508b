cluster: { name: shop, replicas: 1, ownership: derivd }
node: { id: n1, data_dir: ./data/n1 }
