cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes:
  - { match: { path: "/kv/{key}" }, key: { path: name } }
  - { match: { host: shop.example }, key: { path: key } }
  - { match: { path: "kv/{key}" }, key: { path: key } }
  - { match: { host: "shop.example:80" }, key: { host: true } }
  - { match: { method: "GET IT" }, key: { header: "X Tenant" } }
  - { name: a, key: { header: X-Tenant, cookie: tenant } }
  - { name: b, key: {} }
  - { name: c }
  - { name: d, match: { path: "/d" }, key: { header: X-Tenant, part: {} } }
  - { name: e, match: { path: "/e" }, key: { header: X-Tenant, part: { between: ["{"] } }, reads: all }
  - { name: e, match: { path: "/f" }, key: { query: "" } }
  - { name: g, match: { path: "/g/{key}" }, key: { path: key }, max_lag: 1s }
  - { name: h, match: { path: "/h/{key}" }, key: { path: key }, session_cookie: "my cookie" }
