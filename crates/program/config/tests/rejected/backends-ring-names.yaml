cluster: { placement: haproxy }
backends:
  ring_name: "{name}:80"
  list:
    web-1: { address: "10.0.0.11:8080", ring_name: "10.0.0.11:8080" }
    web-2: "10.0.0.12:8080"
routes: [{ key: { host: true } }]
