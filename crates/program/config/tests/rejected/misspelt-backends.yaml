backend:
  list: { web-1: "10.0.0.11:8080" }
routes: [{ key: { target: true } }]
