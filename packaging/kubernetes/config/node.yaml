# The file of all storage nodes. nodes.yaml sets the variables for each pod.
cluster: { name: main, replicas: 3, ownership: claimed }
node:
  id: ${POD_NAME}
  zone: ${ZONE:-default}
  # The pods that form the cluster. Pods that are added later need no entry.
  bootstrap: [ringway-0, ringway-1, ringway-2]
  data_dir: /var/lib/ringway/data
listen:
  # IPv4 and IPv6, because the first address of a pod may be of either kind.
  data: "[::]:8080"
  admin: "[::]:8081"
  peer: "[::]:8082"
  gossip: "[::]:7946"
  advertise: ${POD_IP}
admin:
  # Backups and other commands reach several pods.
  token_file: /run/secrets/ringway/admin-token
  probes: "[::]:8083"
gossip:
  # All pods of the StatefulSet.
  seeds: ["ringway-nodes:7946"]
  keyring_file: /run/secrets/ringway/keyring
edge:
  # The pod's CPU limit, or else its CPU request, rounded up and at least 2. The default is the machine's cores.
  workers: 2
