# One of three Redis servers restarts. The proxy holds its commands meanwhile. Needs redis-server.
#   ringway load --scenario examples/rebalance/redis.yaml --report load.html
setup: |
  ringway demo --redis --nodes 3 --ready-file "$RUN_DIR/ready" \
    --listen "127.0.0.1:${PORT:-18080}" --admin-listen "127.0.0.1:${ADMIN_PORT:-18081}" &
  until [ -e "$RUN_DIR/ready" ]; do kill -0 $! || exit 1; sleep 0.1; done
target: redis://127.0.0.1:${PORT:-18080}
admin: http://127.0.0.1:${ADMIN_PORT:-18081}

rate: 500
duration: 14s
keys: 1000
preload: true
at:
  3s: ringway demo stop r2
  7s: ringway demo start r2

audit: true
# A command that is in flight when its server stops has an unknown outcome.
max_error_rate: 0.001
max_miss_rate: 0
