cluster: { name: My Shop, replicas: 1, ownership: derived }
node: { id: N1, zone: -a, data_dir: ./data/n1, weight: 0, bootstrap: [n1, n1, n_2] }
