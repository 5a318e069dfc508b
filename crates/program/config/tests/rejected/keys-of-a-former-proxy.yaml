cluster: { placement: nginx }
backends: { list: { web-1: "10.0.0.11:80", web-2: "10.0.0.12:80" } }
routes:
  - { match: { path: /edit }, key: { query: doc } }
  - { match: { path: /view }, key: { query: doc, as: decoded }, without_key: any }
  - { match: { path: /list }, key: { query: doc, as: sent }, without_key: refuse }
  - { match: { path: /user }, key: [{ header: X-User }, { query: user, as: sent }] }
  - { match: { path: /team }, key: [{ header: X-Team }, { client: true }] }
