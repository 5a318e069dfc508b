pools:
  pod-1: ["10.0.0.1:80"]
  pod-2: ["10.0.0.2:80"]
tables:
  shops: { file: /dev/null, unlisted: pod-3 }
  no-file: {}
  players: { file: players.csv, key: { mod: 0 } }
  clubs: { file: clubs.csv, key: { mod: 8 }, order: bytes }
  one: { file: one.csv, unlisted: { table: twoo } }
  both: { file: both.csv, unlisted: { table: one, hash: [pod-1] } }
  two: { file: two.csv, ask: "http://where/{key}", fresh: 1m }
  open: { etcd: { endpoints: ["http://10.0.0.1:2379"], prefix: /shops } }
  stored: { store: ["http://n1:7101/kv/a", "http://n2:7101/kv/b"] }
  keyless: { ask: "http://where/users" }
  stale: { ask: "http://where/{key}", fresh: 2h, keep: 1h }
routes:
  - { match: { path: /a }, key: { host: true }, table: shop }
  - { match: { path: /b }, key: { host: true }, table: shops, pool: pod-1 }
  - { match: { path: /c }, key: { host: true }, pool: "{key}" }
  - { match: { path: /d }, key: { host: true }, pool: "web-{key}" }
  - { match: { path: /e }, table: shops }
  - { match: { path: /f }, key: { sticky_cookie: visit }, table: shops }
