cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ${DATA}/n1 }
