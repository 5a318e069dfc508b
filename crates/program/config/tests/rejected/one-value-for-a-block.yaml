backends: { list: ["10.0.0.11:8080", "10.0.0.12:8080"], health: /healthz }
routes:
  - { match: "/users/{id}/**", key: id }
  - { key: [client] }
listen: 8080
trusted: 10.0.0.0/8
upstream: { tls: true }
