cluster: { name: shop, replicas: 1, ownership: derived, partitions: 128 }
node: { id: n1, data_dir: ./data/n1, bootstrap: [n1, n2, n3, n4] }
listen: { data: 0.0.0.0:8080, admin: 0.0.0.0:8081 }
gossip: { seeds: ["10.0.0.2:7946"] }
upstream: { connect_timeout: 20s, total_timeout: 5s, idle_timeout: 80s }
