cluster: { name: shop, replicas: 1, ownership: derived }
node: { id: n1, data_dir: ./data/n1 }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
pools: {}
