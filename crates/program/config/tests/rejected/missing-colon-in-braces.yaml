backends:
  list: { web-1: "10.0.0.11:8080", web-2 "10.0.0.12:8080", web-3:"10.0.0.13:8080" }
  health: { interval 5s }
  failures:
    percent_max 10
routes: [{ key: { target: true } }]
