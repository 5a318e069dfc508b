backends: { list: { web-1: "10.0.0.11:8080", web-2: "10.0.0.12:8080" } }
routes:
  - { match: { path: "/users/{id}/**" }, key: { path: id }, reads: any }
