backends:
  list:
    web-1: "10.0.0.11:8080"
    web-2: { adress: "10.0.0.12:8080", weight: 2 }
routes: [{ key: { target: true } }]
