cluster: { name: shop, replicas: 1, ownership: derived, tokens: 128 }
node: { id: n1, data_dir: ./data/n1 }
store: { sync_every: 10ms, queue_max: 8, group_max: 16 }
