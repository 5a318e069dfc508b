pools:
  main:
    list: { r1: "127.0.0.1:6379" }
    replicas: 2
    partitions: 32768
    redis:
      tls: true
      user: proxy
      users: { default: "", app:hunter2 }
      sentinels: ["redis://:hunter2@127.0.0.1:26379"]
      together: ["job:[0-9]"]
      databases: { 16: spread }
      transactions: atomic
      replicas: { r2: ["127.0.0.1:7011"] }
  open:
    list: { r1: "127.0.0.1:7001" }
    redis: { listen: "0.0.0.0:6379" }
routes: [{ pool: open }]
