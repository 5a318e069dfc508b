# Three Redis servers behind one address. `run` sets the variables to free ports.
listen:
  admin: ${ADMIN_LISTEN:-127.0.0.1:8081}
pools:
  main:
    # Keys belong to the name of a server, not to its address.
    list:
      r1: ${R1:-127.0.0.1:7001}
      r2: ${R2:-127.0.0.1:7002}
      r3: ${R3:-127.0.0.1:7003}
    redis:
      listen: ${LISTEN:-127.0.0.1:6379}
