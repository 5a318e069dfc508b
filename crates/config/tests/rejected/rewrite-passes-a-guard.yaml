pools: { web: ["10.0.0.1:80"], other: ["10.0.0.2:80"], third: ["10.0.0.3:80"] }
routes:
  - { match: { path: "/admin/**" }, pool: web, allow: [10.0.0.0/8] }
  - { match: { path: "/{version}/debug/vars" }, answer: { status: 403 } }
  - { match: { path: "/ops/{rest...}" }, rewrite: "/internal/{rest}", pool: third, allow: [10.0.0.0/8] }
  # These pass a guard.
  - { match: { path: "/api/{rest...}" }, rewrite: "/{rest}", pool: web }
  - { match: { path: "/swap/{a}/{b}" }, rewrite: "/v1/{b}/{a}", pool: other }
  - { match: { path: "/all/{rest...}" }, rewrite: "/{rest}", pool: other }
  - { match: { path: "/third/{rest...}" }, rewrite: "/{rest}", pool: third }
  - { match: { pattern: '^/v\d/(?<rest>.*)' }, rewrite: "/{rest}", pool: web }
  # These do not.
  - { match: { path: "/old/admin/**" }, pool: web, allow: [10.0.0.1] }
  - { match: { path: "/old/{rest...}" }, rewrite: "/{rest}", pool: web }
  - { match: { path: "/new/{rest...}" }, rewrite: "/admin/{rest}", pool: web, allow: [10.0.0.1] }
  - { match: { pattern: '^/img/(?<rest>.*)' }, rewrite: "/static/img/{rest}", pool: other }
  - { pool: other, allow: [10.0.0.0/8] }
