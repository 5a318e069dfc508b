backends: { list: [ "10.0.0.11:8080" ] }
routes: [{ key: { host: true } }]
