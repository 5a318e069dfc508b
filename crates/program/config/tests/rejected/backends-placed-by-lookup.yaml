cluster: { placement: nginx }
backends: { list: { web-1: "web-1.example:8080", web-2: "10.0.0.12:8080" } }
routes: [{ key: { host: true } }]
