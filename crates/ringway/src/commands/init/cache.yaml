# A proxy in front of cache backends. Each backend caches its share of the keys, so the caches together hold as much as
# the sum of their memory.

cluster:
  # The number of backends for each key. While the first one is down, requests go to the next one.
  replicas: 2

backends:
  # NAME: ADDRESS. Keys belong to the name, so a backend that moves to another address keeps its keys.
  list:
    cache-1: "127.0.0.1:6081"
    cache-2: "127.0.0.1:6082"
    # A backend with twice the memory gets twice the keys.
    cache-3: { address: "127.0.0.1:6083", weight: 2 }
  # Any cache can serve any key. Take this line out for backends that keep data that no other has.
  failover: true
  # A backend that is missing from the list keeps its keys for this long, because lists are sometimes incomplete.
  hold_removed: 30s
  # The proxy checks every backend. Requests for the keys of a failed backend go to another one until it is back.
  health:
    interval: 2s
    # path: /healthz

listen:
  # Clients. 0.0.0.0:8080 accepts them from other machines, too.
  data: 127.0.0.1:8080
  # `ringway status`, `ringway top` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081

routes:
  # The key is path and query, so every URL is cached by one backend.
  - key: { target: true }
