# Two independent gRPC backends behind one address. `run` sets the variables to free ports.
listen:
  data: ${LISTEN:-127.0.0.1:8080}
  admin: ${ADMIN_LISTEN:-127.0.0.1:8081}
# Each tenant's data exists once, so `failover` stays off.
backends:
  list:
    e1: ${E1:-127.0.0.1:7001}
    e2: ${E2:-127.0.0.1:7002}
  health: { check: grpc }
upstream: { protocol: http2 }
routes:
  - { name: tenants, key: { header: x-tenant } }
