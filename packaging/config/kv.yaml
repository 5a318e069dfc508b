# The storage node of this machine, which ringway-kv.service runs. As this file is, the node is a cluster of its own,
# and only this machine reaches it.
#
# For a cluster of several machines, change these settings on each of them before the first start:
# - node.id: another name on each machine
# - node.bootstrap: the ids of all nodes; the same list on each machine
# - cluster.replicas: 3
# - listen: an address that the other machines reach, in place of 127.0.0.1
# - gossip.seeds: HOST:8301 of some of the nodes
# - gossip.keyring_file: the cluster's key; the same on each machine (docs/operations/security.md, "Switch encryption on")
# - admin.token_file: a token for backups and commands from other machines; the same on each machine
#
# `ringway check /etc/ringway/kv.yaml` finds mistakes. All settings: reference-kv.yaml in
# /usr/share/doc/ringway/examples.
cluster: { name: main, replicas: 1, ownership: claimed }
node:
  id: n1
  bootstrap: [n1]
  data_dir: /var/lib/ringway/kv
listen:
  data: 127.0.0.1:8101
  admin: 127.0.0.1:8201
  peer: 127.0.0.1:8401
  gossip: 127.0.0.1:8301
# gossip:
#   seeds: ["node-1.example:8301", "node-2.example:8301"]
#   keyring_file: /var/lib/ringway/keyring
# admin:
#   token_file: /var/lib/ringway/admin.token
