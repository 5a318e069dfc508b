# The proxy in front of the storage nodes n1, n2 and n3. It sends every request to the node that owns its key.

# These settings are the same for all members.
cluster:
  name: shop
  replicas: 3
  ownership: claimed

listen:
  # Clients. 0.0.0.0:8080 accepts them from other machines, too.
  data: 127.0.0.1:8080
  # `ringway status`, `ringway top` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081
  gossip: 127.0.0.1:8300

gossip:
  # Members to join. One that responds is enough.
  seeds: ["127.0.0.1:8301", "127.0.0.1:8302", "127.0.0.1:8303"]

routes:
  # Storage nodes serve this path. The key is all that follows /kv/, with its slashes.
  - match: { path: "/kv/{key...}" }
    key: { path: key }
