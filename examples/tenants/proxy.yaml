# A table names the pool of each tenant. `run` sets the variables to free ports.
listen:
  data: ${LISTEN:-127.0.0.1:8080}
  admin: ${ADMIN_LISTEN:-127.0.0.1:8081}
pools:
  north: ["${NORTH:-127.0.0.1:3001}"]
  south: ["${SOUTH:-127.0.0.1:3002}"]
tables:
  # A move needs a table in ringway's store or in etcd. A tenant without a row gets 404.
  tenants: { store: ["${TABLE:-http://127.0.0.1:7101/kv/tenants}"], unlisted: refuse }
# Must exceed the `--hold-max` of a move.
hold: { time: 1m }
upstream: { total_timeout: 2m }
routes:
  # Clients must not reach the backends' paths below /move/.
  - { match: { path: "/data/**" }, key: { header: X-Tenant }, table: tenants }
