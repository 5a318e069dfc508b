# The stores announce themselves. `run` sets the variables to free ports.
listen: { data: "${LISTEN:-127.0.0.1:8080}", admin: "${ADMIN_LISTEN:-127.0.0.1:8081}" }
pools:
  blobs: { gossip: { seeds: ["${SEED:-127.0.0.1:7946}"] } }
# The key is the whole path, as it is for the companions.
routes: [{ match: { path: "/{name...}" }, key: { path: name }, pool: blobs }]
