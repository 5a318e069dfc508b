cluster: { name: shop, replicas: 1, ownership: derived }
gossip: { seeds: ["127.0.0.1:7946"] }
routes:
  - { match: { path: "/cart/{id:[0-9]+}" }, key: { path: id } }
  - { match: { path: "/files/*" }, key: { target: true } }
  - { match: { host: köln.example }, key: { host: true } }
  - { match: { method: CONNECT }, key: { host: true } }
  - { name: a, match: { path: "/a/{id}" }, key: [ { cookie: a }, { path: x } ] }
  - { name: b, match: { path: "/b" }, key: [] }
  - { name: c, match: { path: "/c" }, key: [ { cookie: a, header: b } ] }
  - { name: d, match: { path: "/d" }, key: { host: false } }
  - { name: e, match: { path: "/e/{id}" }, key: { path: id, as_written: true } }
  - { name: f, match: { path: "/f" }, key: { cookie: a }, without_key: wait }
  - { name: g, match: { path: "/g" }, key: [ { client: true }, { cookie: a } ] }
  - { name: i, match: { path: "/i" }, key: [ { sticky_cookie: a }, { cookie: a } ] }
  - { name: j, match: { path: "/j" }, key: { sticky_cookie: a }, without_key: any }
  - { name: k, match: { path: "/k" }, key: { sticky_cookie: { name: "a b" } } }
  - { name: l, match: { path: "/l" }, key: { sticky_cookie: { name: a, domain: "shop.example:80" } } }
  - { name: m, match: { path: "/m" }, key: { sticky_cookie: { max_age: 1h } } }
  - { name: h, match: { path: "/h", method: purge }, key: { host: true } }
  - { name: as-of-a-header, match: { path: "/g" }, key: { header: X-A, as: sent } }
  - { name: as-twice, match: { path: "/h" }, key: { query: a, as: sent, as_written: true } }
  - { name: as-unknown, match: { path: "/i" }, key: { query: a, as: raw } }
