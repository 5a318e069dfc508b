# The routing tier in front of the five nodes of config/kv-1.yaml … config/kv-5.yaml:
#   ringway proxy config/proxy.yaml
# Every setting with its unit, range and default: config/reference-proxy.yaml
cluster: { name: shop, replicas: 3, ownership: claimed }
listen:
  data: 127.0.0.1:8080
  admin: 127.0.0.1:8081
  gossip: 127.0.0.1:8300
gossip:
  seeds: ["127.0.0.1:8301", "127.0.0.1:8302", "127.0.0.1:8303"]
routes:
  - { match: { path: "/kv/{key...}" }, key: { path: key }, reads: primary }
