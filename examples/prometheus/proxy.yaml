# A proxy in front of three backends. `run` and compose.yaml set the variables.
listen:
  data: ${LISTEN:-127.0.0.1:8080}
  admin: ${ADMIN_LISTEN:-127.0.0.1:8081}
backends:
  list:
    web-1: ${WEB_1:-127.0.0.1:3001}
    web-2: ${WEB_2:-127.0.0.1:3002}
    web-3: ${WEB_3:-127.0.0.1:3003}
  # The backends keep nothing, so any of them can serve any user.
  failover: true
routes:
  # All requests of a user go to the same backend.
  - { name: users, match: { path: "/users/{id}" }, key: { path: id } }
