# A proxy that sends each tenant to the pool that a table names:
#   ringway proxy config/table.yaml
#   curl -H 'X-Tenant: acme' http://127.0.0.1:8080/
# docs/guide/lookup-tables.md is the manual. The path of the table is relative to the working directory.
pools:
  # Each pool is a group of backends that holds the data of its tenants.
  # If its backends share that data, write `north: { list: […], failover: true }`.
  north: ["127.0.0.1:3001"]
  south: ["127.0.0.1:3002"]

tables:
  tenants:
    # One row for each tenant. The proxy follows changes of the file without a reload.
    file: config/tenants.csv
    # A tenant without a row gets 404. `unlisted: north` sends it to that pool instead.
    unlisted: refuse

routes:
  # The header X-Tenant names the tenant. Without that header, the host name does.
  - key: [{ header: X-Tenant }, { host: true }]
    table: tenants
