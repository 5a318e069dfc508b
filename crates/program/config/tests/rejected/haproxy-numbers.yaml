cluster: { placement: haproxy }
backends:
  list:
    cache-0: "10.0.0.10:80"
    oak: { address: "10.0.0.11:80", ring_name: "2" }
    cache-3: "10.0.0.13:80"
    elm: "10.0.0.14:80"
    ash: { address: "10.0.0.15:80", ring_name: "6" }
    fir: "10.0.0.16:80"
routes: [{ key: { host: true } }]
