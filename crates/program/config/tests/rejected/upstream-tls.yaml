backends: { list: { web-1: "https://10.0.0.11:8443/" } }
upstream:
  tls: { ca: no-such-file.pem, certificate: no-such-file.pem, name: "{name}.example", verify: false }
routes: [{ key: { host: true } }]
