cluster: { name: shop, replicas: 3, ownership: claimed, partitions: 1024 }
node: { id: n3, data_dir: ./data/n3, bootstrap: [n1, n2, m3] }
listen: { peer: "127.0.0.1:8401" }
gossip: { seeds: ["127.0.0.1:8301"] }
