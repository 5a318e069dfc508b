backends:
  list: { web-1: "10.0.0.11:8080" }
  healthcheck: { path: /healthz }
route: [{ key: { target: true } }]
routes: [{ match: { prefix: /api }, key: { ip: true } }]
edge: { max_connections: 1000 }
upstream: { timeout: 30s }
log_level: debug
port: 8080
servers: ["10.0.0.11:8080"]
