pools: { web: ["10.0.0.1:80"] }
routes:
  - { match: { pattern: ['^/(a', '^/(?!b)', '~* ^/c', '^/Körbe', '^admin/', '^/a\?b'] }, pool: web }
  - { match: { pattern: '^/d', path: /d, ignore_suffix: true }, pool: web }
  - { match: { pattern: '^/rooms/%21' }, key: { path: room }, pool: web }
  - { match: { path: "/e/(r0|v3)/x", port: 8048 }, pool: web }
  - { match: { headers: { X-Env: [a, b], "X Env": a } }, pool: web }
  - { match: { pattern: '^/f/(.*)' }, rewrite: "/$1", pool: web }
  - { match: { path: ["/g/{id}", /h] }, rewrite: "/{id}", pool: web }
  - { match: { path: /i }, key: { json: user.id }, pool: web }
  - { match: { path: "/k/**" }, rewrite: /, pool: web }
