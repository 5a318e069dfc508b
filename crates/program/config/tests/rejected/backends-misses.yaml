backends:
  list: { web-1: "10.0.0.11:8080", web-2: "10.0.0.12:8080" }
  misses: { ask_former_owner: 168h }
pools:
  blobs: { gossip: { seeds: ["127.0.0.1:7946"] }, misses: {} }
routes:
  - { match: { path: /blobs/** }, key: { target: true }, pool: blobs }
  - { key: { target: true } }
