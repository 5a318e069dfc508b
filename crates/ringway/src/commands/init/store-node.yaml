# Storage node NUMBER of three. Together, the nodes keep three copies of every key, and one node may be down.

# These settings are the same for all members.
cluster:
  name: shop
  replicas: 3
  # Data is copied before a partition moves. A write is acknowledged when two of three nodes have it on disk.
  ownership: claimed

node:
  # The node's name, which belongs to its data for good.
  id: nNUMBER
  # The copies of a key are in different zones.
  zone: zNUMBER
  # The nodes that form the cluster. A node that joins later has no such line.
  bootstrap: [n1, n2, n3]
  data_dir: ./data/nNUMBER

# On machines of their own, all nodes can use the same ports. Other nodes must reach `peer`, `gossip` and `admin`.
# They then need `gossip.keyring_file`, and `admin.token_file` for backups.
listen:
  data: 127.0.0.1:810NUMBER
  admin: 127.0.0.1:820NUMBER
  peer: 127.0.0.1:840NUMBER
  gossip: 127.0.0.1:830NUMBER

gossip:
  # Members to join. One that responds is enough.
  seeds: ["127.0.0.1:8301", "127.0.0.1:8302", "127.0.0.1:8303"]
