# ringway proxy config/redis.yaml
#
# Three plain Redis or Valkey servers behind one address. docs/REDIS.md is the manual. Values are defaults unless a
# comment says otherwise.

pools:
  main:
    # A server's keys belong to its name. Each server keeps a record of this list, and keys do not move: a later change is
    # not in force before `ringway commit`.
    list:
      r1: "127.0.0.1:7001"
      r2: "127.0.0.1:7002"
      r3: "127.0.0.1:7003"
    redis:
      # The address for clients, or a list of addresses.
      listen: "127.0.0.1:6379"
      # Addresses for clients of a Redis Cluster, one for each server. Default: none.
      # cluster_listen: ["127.0.0.1:6381", "127.0.0.1:6382", "127.0.0.1:6383"]
      # The address that clients use, if a balancer stands before the proxy. Default: the address that a client came to.
      # advertise: "redis.example:6379"
      # Whether clients speak TLS, with the certificates in `tls` at the top of the file.
      tls: false

      # Users of clients. A password is a text or a file. Default: clients need no password.
      # users: { default: { file: /etc/ringway/clients.password }, shop: "${SHOP_PASSWORD}" }
      # The proxy's login at the servers. Default: none.
      # user: ringway
      # password: { file: /etc/ringway/redis.password }

      # Keys of database 0 that must be in one partition. A list is one group. Default: none.
      # together: ["bull:*", ["celery*", "_kombu*", "unacked*", "*.pidbox*"]]
      # A database is `spread` over the servers, or lives `whole` on one. All others are whole.
      databases: { 0: spread }
      # `redis`: CRC16, as in a Redis Cluster. `placement`: as for HTTP; the default with the placement of another proxy.
      hash: redis
      # `split`: each server gets its commands as one transaction. `strict`: keys of several partitions are refused.
      transactions: split
      # A cache keeps no record: a changed list needs no commit, and a server may come back empty.
      cache: false

      # Further addresses of a server. The one that is the leader gets the commands. Default: none.
      # replicas: { r1: ["127.0.0.1:7011"] }
      # Or sentinels, which know each leader by its name in the list. Default: none.
      # sentinels: ["127.0.0.1:26379"]
      # sentinel_password: { file: /etc/ringway/sentinel.password }

      # A client with more unread replies is closed.
      unread_max: 256MiB
      # If all clients together need more memory, the one with the most is closed.
      clients_memory_max: 1GiB
