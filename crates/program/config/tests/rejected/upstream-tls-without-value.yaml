backends: { list: { web-1: "10.0.0.11:8443" } }
upstream:
  tls:
routes: [{ key: { host: true } }]
