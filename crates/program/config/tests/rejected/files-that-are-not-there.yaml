cluster: { name: shop, replicas: 1, ownership: derived }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
gossip: { seeds: ["127.0.0.1:7946"], keyring_file: tests/rejected/no-such-keyring }
tls:
  - { certificate: tests/rejected/no-such-cert.pem, key: tests/rejected/no-such-key.pem }
  - { certificate: tests/rejected/empty.yaml }
