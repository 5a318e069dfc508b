backends: { list: { 10.0.0.11:8080, 10.0.0.12:8080 } }
routes: [{ path: /api, key: { target: true } }]
