cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
listen: { admin: "127.0.0.1:8081" }
admin:
  token_file: tests/rejected/no-such.token
  socket: /run/a-directory-whose-name-is-so-long-that-no-socket-fits-into-it/another-one-with-a-long-name-as-well/admin.sock
  probes: 127.0.0.1:8081
  password: secret
