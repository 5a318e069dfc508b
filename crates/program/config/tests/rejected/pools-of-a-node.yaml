cluster: { name: shop, replicas: 3, ownership: claimed }
node: { id: n1, data_dir: ./n1 }
pools: { web: ["10.0.0.21:8000"] }
