pools:
  found: { dns: { host: files.example, port: 80 } }
  warming: { list: ["10.0.0.11:8080"], failover: false, slow_start: 30s }
  shop: { list: ["10.0.0.12:8080"], failover: false }
  unclear: { list: ["10.0.0.13:8080"], failover: sometimes }
  files: { list: ["10.0.0.15:8080"], hold_removed: 1m }
routes:
  - { match: { path: /files/** }, key: { target: true }, pool: files }
  - { match: { path: /found/** }, key: { target: true }, pool: found }
  - { match: { path: /warming/** }, key: { target: true }, pool: warming }
  - { match: { path: /shop/** }, key: { sticky_cookie: backend }, pool: shop }
  - { match: { path: /unclear/** }, key: { target: true }, pool: unclear }
