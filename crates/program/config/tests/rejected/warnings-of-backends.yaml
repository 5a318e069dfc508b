backends: { list: { web-1: "127.0.0.1:9000", web-2: "127.0.0.1:8080" } }
listen: { data: "0.0.0.0:8080" }
routes:
  - { match: { path: /api/ }, key: { target: true } }
  - { match: { path: / }, key: { target: true } }
