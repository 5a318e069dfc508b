backends: { list: { web-1: "0.0.0.0:9000" } }
routes: [{ key: { target: true } }]
