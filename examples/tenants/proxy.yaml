# A table names the pool of each tenant. `run` sets the variables to free ports.
listen:
  data: ${LISTEN:-127.0.0.1:8080}
  admin: ${ADMIN_LISTEN:-127.0.0.1:8081}
pools:
  north: ["${NORTH:-127.0.0.1:3001}"]
  south: ["${SOUTH:-127.0.0.1:3002}"]
tables:
  # The path is relative to the working directory. A tenant without a row gets 404.
  tenants: { file: tenants.csv, unlisted: refuse }
routes:
  - { key: { header: X-Tenant }, table: tenants }
