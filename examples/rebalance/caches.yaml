# Five nginx caches stand before a slow origin. One is down, and returns empty. Then a sixth one joins. Needs nginx.
#   ringway load --scenario examples/rebalance/caches.yaml --report load.html
# SLOW_START=0s in the environment turns slow start off. PROXY=haproxy puts HAProxy in ringway's place.
setup: caches.py start
target: http://127.0.0.1:${PORT:-18080}/pages/{key}
server_header: X-Server

rate: 300
duration: 100s
keys: 1500
read_ratio: 1
at:
  5s: caches.py restart c5
  50s: caches.py join c6

max_error_rate: 0
p99: 500ms
