# Eight small nginx caches serve pages of which a few are very popular. Needs nginx.
#   ringway load --scenario examples/hot-keys/scenario.yaml --json spread.json
# PROXY=hash in the environment turns `spread` off. PROXY=haproxy puts HAProxy with bounded load in ringway's place.
setup: fleet.py
target: http://127.0.0.1:${PORT:-18080}/pages/{key}
server_header: X-Server

rate: 600
warmup: 3s
duration: 15s
keys: 2000
distribution: zipf
read_ratio: 1

max_error_rate: 0
