backends:
  list: { web-1: { address: "10.0.0.11:8080", drain: true } }
  health: { path: healthz, host: "a b", statuses: [20, ok, 300-200], rise: 0 }
routes: [{ key: { host: true } }]
