pools:
  clustered:
    list: { r1: "127.0.0.1:7001" }
    redis: { listen: "127.0.0.1:6379", read_listen: "127.0.0.1:6380", cluster: true }
  same-port:
    list: { r1: "127.0.0.1:7002" }
    redis: { listen: "127.0.0.1:6381", read_listen: "127.0.0.2:6381", replicas: { r1: ["127.0.0.1:7012"] } }
  alone:
    list: { r1: "127.0.0.1:7003" }
    redis: { listen: "127.0.0.1:6382", read_listen: "127.0.0.1:6383" }
