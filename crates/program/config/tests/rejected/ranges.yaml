cluster: { name: shop, replicas: 9, ownership: derived, partitions: 1000, epsilon_ppm: 1, hash_seed: -1 }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
upstream: { connect_timeout: 2m, retries: 11, replay_bytes: 2MiB }
hold: { time: 1h, requests: 1000001 }
edge: { workers: 1025, streams_max: 0, header_bytes_max: 4KiB, header_timeout: 0s }
outlier: { failures: 0, ejection_min: 2s, ejection_max: 1s }
