pools: { web: ["10.0.0.1:80"], other: ["10.0.0.2:80"], third: ["10.0.0.3:80"], p-1: ["10.0.0.4:80"] }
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
  - { match: { path: "/second/{rest...}" }, rewrite: "/app/{rest}", pool: third }
  - { match: { path: "/items/{id}", method: DELETE }, pool: third, allow: [10.0.0.1] }
  - { match: { path: "/i/{id}" }, rewrite: "/items/{id}", pool: third, allow: [10.0.0.0/8] }
  - { match: { path: "/j/{id...}", method: DELETE }, rewrite: "/items/{id}", pool: third, allow: [10.0.0.0/8] }
  - { match: { path: "/p/internal/{rest...}", host: p }, rewrite: "/{rest}", pool: p-1, allow: [10.0.0.1] }
  - { match: { path: "/p/{rest...}", host: p }, rewrite: "/{rest}", pool: p-1 }
  # These do not.
  - { match: { path: "/t/{id}/{rest...}" }, key: { path: id }, rewrite: "/{rest}", pool: "p-{key}" }
  - { match: { path: "/first/private/**" }, answer: { status: 404 } }
  - { match: { path: "/first/{rest...}" }, rewrite: "/app/{rest}", pool: third }
  - { match: { path: ["/old/admin/**", "/admin/**"] }, pool: web, allow: [10.0.0.1] }
  - { match: { path: "/old/{rest...}" }, rewrite: "/{rest}", pool: web }
  - { match: { path: "/new/{rest...}" }, rewrite: "/admin/{rest}", pool: web, allow: [10.0.0.1] }
  - { match: { pattern: '^/img/(?<rest>.*)' }, rewrite: "/static/img/{rest}", pool: other }
  - { pool: other, allow: [10.0.0.0/8] }
