# A proxy that sends each tenant to the pool that a table names. `ringway explain acme` shows where a tenant goes.

pools:
  # Each pool is a group of backends that holds the data of its tenants.
  # If its backends share that data, write `north: { list: […], failover: true }`.
  north: ["127.0.0.1:3001"]
  south: ["127.0.0.1:3002"]

tables:
  tenants:
    # One row for each tenant. The proxy follows changes of the file without a reload.
    file: tenants.csv
    # A tenant without a row gets 404. `unlisted: north` sends it to that pool instead.
    unlisted: refuse

listen:
  # Clients. 0.0.0.0:8080 accepts them from other machines, too.
  data: 127.0.0.1:8080
  # `ringway status`, `ringway top` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081

routes:
  # The header X-Tenant names the tenant. Without that header, the host name does.
  - key: [{ header: X-Tenant }, { host: true }]
    table: tenants
