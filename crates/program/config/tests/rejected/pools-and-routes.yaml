pools:
  chat: ["10.0.0.11:7000"]
  web: ["10.0.0.21:8000"]
routes:
  - { match: { path: /live }, pool: chat }
  - { match: { path: /kv }, key: { header: X-Key } }
