# A fourth Redis server joins, and gets its share of the keys. Needs redis-server.
#   ringway load --scenario examples/rebalance/redis-join.yaml --report load.html
setup: |
  ringway demo --redis --nodes 3 --ready-file "$RUN_DIR/ready" \
    --listen "127.0.0.1:${PORT:-18080}" --admin-listen "127.0.0.1:${ADMIN_PORT:-18081}" &
  until [ -e "$RUN_DIR/ready" ]; do kill -0 $! || exit 1; sleep 0.1; done
target: redis://127.0.0.1:${PORT:-18080}
admin: http://127.0.0.1:${ADMIN_PORT:-18081}

rate: 500
duration: 18s
keys: 10000
preload: true
at:
  2s: ringway demo start r4
  5s: |
    until digest=$(ringway status | grep -Eom1 'redis-[0-9a-f]{12}'); do sleep 0.2; done
    ringway commit "$digest" --move --wait

audit: true
max_error_rate: 0
max_miss_rate: 0
