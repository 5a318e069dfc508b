# A node of the demo's storage cluster is drained, and another one restarts. No request may fail or find no value.
#   ringway load --scenario examples/rebalance/cluster.yaml --report load.html
setup: |
  ringway demo --nodes 5 --ready-file "$RUN_DIR/ready" \
    --listen "127.0.0.1:${PORT:-18080}" --admin-listen "127.0.0.1:${ADMIN_PORT:-18081}" &
  until [ -e "$RUN_DIR/ready" ]; do kill -0 $! || exit 1; sleep 0.1; done
target: http://127.0.0.1:${PORT:-18080}
admin: http://127.0.0.1:${ADMIN_PORT:-18081}

rate: 200
duration: 20s
keys: 1000
preload: true
at:
  3s: ringway drain n5
  9s: ringway demo stop n1
  15s: ringway demo start n1

audit: true
max_error_rate: 0
max_miss_rate: 0
