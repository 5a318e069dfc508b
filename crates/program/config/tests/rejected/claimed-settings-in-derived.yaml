cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ./data/n1, replace_after: 10m, stop_timeout: 1m }
ownership: { lease: 2s }
