# Three HTTP backends cache values in memory. A fourth one joins, and then one dies. Needs Python 3.10.
#   ringway load --scenario examples/rebalance/servers.yaml --report load.html
# PROXY=nginx or PROXY=haproxy in the environment puts that proxy in ringway's place.
setup: servers.py start
target: http://127.0.0.1:${PORT:-18080}/kv/{key}
# Each backend names itself in its responses.
server_header: X-Server

rate: 600
duration: 24s
keys: 400
preload: true
at:
  4s: servers.py join s4
  13s: servers.py kill s2

max_error_rate: 0.01
# A key that has moved has no value until it is written again.
max_miss_rate: 0.05
