cluster: { name: shop, replicas: 1, ownership: derived }
node:
  id: ${RINGWAY_TEST_UNSET}
  zone: ${RINGWAY TEST}
  data_dir: ${RINGWAY_TEST_UNSET}/n1
listen:
  data: ${RINGWAY_TEST_UNSET:-10.0.0.7}
gossip: { keyring_file: ~/keyring, seeds: ["::1:7946"] }
