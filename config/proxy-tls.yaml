# As config/proxy.yaml, with TLS towards clients: HTTP/2 and HTTP/1.1 by ALPN, several certificates by SNI.
# A pair to try it with:
#   mkdir -p data/tls
#   openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 -subj /CN=localhost \
#     -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout data/tls/key.pem -out data/tls/cert.pem
# Every setting with its unit, range and default: config/reference-proxy.yaml
cluster: { name: shop, replicas: 3, ownership: claimed }
listen:
  data: 127.0.0.1:8443
  admin: 127.0.0.1:8081
  gossip: 127.0.0.1:8300
gossip:
  seeds: ["127.0.0.1:8301", "127.0.0.1:8302", "127.0.0.1:8303"]
routes:
  - { match: { path: "/kv/{key...}" }, key: { path: key }, reads: primary }
# A client gets the certificate that contains the name it asks for (SNI), or else the first certificate.
tls:
  - { certificate: ./data/tls/cert.pem, key: ./data/tls/key.pem }
