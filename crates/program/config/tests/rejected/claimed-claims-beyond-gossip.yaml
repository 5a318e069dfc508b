cluster: { name: shop, replicas: 5, ownership: claimed, partitions: 65536 }
node:
  id: n1
  data_dir: ./data/n1
  bootstrap: [n1, n2, n3, n4, node-with-a-longer-name]
listen: { peer: 127.0.0.1:8082 }
