cluster: { name: shop, replicas: 3, ownership: claimed }
node: { id: n1, data_dir: ./data/n1, bootstrap: [n1, n2, n3], replace_after: 1ms, stop_timeout: 2h }
listen: { peer: 127.0.0.1:8082 }
ownership: { lease: 1s, ask_period: 400ms, retry_period: 500ms, copies_max: 0, drift_ppm: 300000, pending_bytes_max: 1KiB, imports_max: 65, import_bytes_per_second: 1KiB, leases: 2 }
