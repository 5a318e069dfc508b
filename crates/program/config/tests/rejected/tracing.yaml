pools: { a: ["127.0.0.1:1"] }
routes: [{ pool: a }]
tracing:
  endpoint: "http://user:secret@collector:4318"
  sample: 10
