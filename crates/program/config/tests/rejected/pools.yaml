pools:
  chat: { list: { chat-1: "10.0.0.11:7000" }, gossip: { seeds: ["10.0.0.1:7946"] } }
  Web Server: ["10.0.0.21:8000"]
  empty: []
  nothing: {}
  both: { list: { a: "10.0.0.1:80" }, dns: { a: "web.example:80" } }
  twice: ["10.0.0.1:80", "10.0.0.1:80"]
  claimed: { list: { a: "10.0.0.1:80" }, ownership: claimed }
routes:
  - { match: { path: /live }, pool: chats, key: { query: class } }
  - { match: { path: /about } }
