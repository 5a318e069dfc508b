# A proxy in front of Redis or Valkey servers. `ringway check --servers proxy.yaml` shows what they hold already.

pools:
  main:
    # NAME: ADDRESS. Keys belong to the name. After a later change of the list, `ringway commit --move` moves them.
    list:
      r1: "127.0.0.1:7001"
      r2: "127.0.0.1:7002"
      r3: "127.0.0.1:7003"
    redis:
      # Clients. 0.0.0.0:6379 accepts them from other machines, too; then give them a password in `users`.
      listen: 127.0.0.1:6379
      # users: { default: { file: clients.password } }
      # The proxy's password at the servers.
      # password: { file: servers.password }
      # Keys of database 0 that a job queue uses in one command.
      # together: ["bull:*"]
      # For servers that save nothing. A changed list is then in force at once.
      # cache: true
      # For nodes of a Redis Cluster. Some of them are enough in the list.
      # cluster: true

listen:
  # `ringway status`, `ringway top` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081
