pools:
  blobs:
    gossip: { seeds: ["${SEED:-127.0.0.1:7946}"] }
    # Each value exists once, so `failover` stays off.
    misses: { ask_former_owner: 168h }
listen: { data: "${LISTEN:-127.0.0.1:8080}", admin: "${ADMIN_LISTEN:-127.0.0.1:8081}" }
routes: [{ match: { path: "/kv/{key}" }, key: { path: key }, pool: blobs }]
