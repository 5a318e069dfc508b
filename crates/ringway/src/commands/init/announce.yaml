# A proxy in front of backends that announce themselves. `ringway announce` runs beside each one.

pools:
  # The backends that are announced with `--pool blobs`.
  blobs:
    gossip:
      # The `--listen` addresses of some companions. The proxy learns all backends from any one of them.
      seeds: ["127.0.0.1:7946", "127.0.0.1:7947"]
      # Every companion and every proxy needs a copy. Any host with it can announce a backend.
      keyring_file: group.key
    # Each key has one backend. While that backend is down, its requests wait or fail, and reach no other one. For
    # caches, write `true`, and announce them without `--store`.
    failover: false

listen:
  # Clients. 0.0.0.0:8080 accepts them from other machines, too.
  data: 127.0.0.1:8080
  # `ringway status`, `ringway drain` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081

routes:
  # The key is the path, as it is for the companions without `--key`.
  - { key: { path: name }, match: { path: "/{name...}" }, pool: blobs }
