cluster: { name: shop, replicas: 1, ownership: derived }
routes: [ { match: { path: "/kv/{key}" }, key: { path: key } } ]
gossip:
  seeds: ["127.0.0.1:7946"]
  keyring_file: 00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff
  q83vEjRWeJq83vEjRWeJq83vEjRWeJq83vEjRWeJq80=: 1
