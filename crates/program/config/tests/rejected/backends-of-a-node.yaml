cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ./data, bootstrap: [n1] }
backends: { list: [ "10.0.0.11:8080" ] }
