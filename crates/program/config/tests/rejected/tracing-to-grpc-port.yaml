pools: { a: ["127.0.0.1:1"] }
routes: [{ pool: a }]
tracing:
  endpoint: "http://collector:4317"
  sample: 1%
