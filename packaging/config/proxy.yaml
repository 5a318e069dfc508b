# The proxy of this machine, which ringway-proxy.service runs. As this file is, it sends requests to the storage node of
# this machine. For HTTP backends instead, replace `cluster` and `gossip` by `backends`: see backends.yaml in
# /usr/share/doc/ringway/examples. Caches and stateless backends need `failover: true`, and a store must not have it.
# For Redis or Valkey, start from redis.yaml there.
#
# `ringway check /etc/ringway/proxy.yaml` finds mistakes, and `systemctl reload ringway-proxy` applies changes of the
# routes. All settings: reference-proxy.yaml in the same directory.
cluster: { name: main, replicas: 1, ownership: claimed }
listen:
  data: 127.0.0.1:8080
  admin: 127.0.0.1:8081
  gossip: 127.0.0.1:8300
gossip:
  seeds: ["127.0.0.1:8301"]
routes:
  - { match: { path: "/kv/{key...}" }, key: { path: key } }
# Behind a load balancer: the time that it needs to notice that this proxy is about to stop.
# edge: { accept_grace: 10s }
# access_log: { to: /var/log/ringway/access.log }
