cluster: { ownership: claimed }
gossip: { seeds: ["127.0.0.1:8301"] }
listen: { gossip: "127.0.0.1:8300" }
backends:
  list:
    web-1: "http://10.0.0.11:8080/"
    web-2: "10.0.0.12:8080"
    web-3: "10.0.0.12:8080"
    Web_4: "10.0.0.14:8080"
    web-5: { address: "10.0.0.15:8080", weight: 0, zones: a }
    web-6: { weight: 2 }
  health: { check: tcp, path: /healthz, interval: 1s, fast_interval: 2s }
routes: [{ key: { host: true } }]
