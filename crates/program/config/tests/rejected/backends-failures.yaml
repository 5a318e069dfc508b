backends:
  list: { web-1: "10.0.0.11:8080" }
  failures: { percent_max: 0, server_percent_max: 101, percent: 5 }
routes: [{ key: { host: true }, errors_expected: maybe }]
