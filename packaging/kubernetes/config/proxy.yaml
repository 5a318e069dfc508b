# The file of all proxies. proxies.yaml sets the variables for each pod.
cluster: { name: main, replicas: 3, ownership: claimed }
router: { id: "${POD_NAME}", zone: "${ZONE:-default}" }
listen:
  # IPv4 and IPv6, because the first address of a pod may be of either kind.
  data: "[::]:8080"
  admin: "[::]:8081"
  gossip: "[::]:7946"
  advertise: ${POD_IP}
admin:
  # Backups and other commands reach several pods.
  token_file: /run/secrets/ringway/admin-token
  probes: "[::]:8083"
gossip:
  seeds: ["ringway-nodes:7946"]
  keyring_file: /run/secrets/ringway/keyring
edge:
  # The time in which all parts of Kubernetes learn that the pod takes no new requests.
  accept_grace: 10s
  # The pod's CPU limit, or else its CPU request, rounded up and at least 2. The default is the machine's cores.
  workers: 2
routes:
  - { match: { path: "/kv/{key...}" }, key: { path: key } }
