# A proxy in front of HTTP backends that keep something in memory for each user, such as sessions.
# Each user stays at one backend.

backends:
  # NAME: ADDRESS. Users belong to the name, so a backend that moves to another address keeps its users.
  list:
    web-1: "127.0.0.1:3001"
    web-2: "127.0.0.1:3002"
    web-3: "127.0.0.1:3003"
  # The backends keep nothing that must last, so any of them can serve a user. The sticky cookie implies this, too.
  failover: true
  # The proxy checks every backend. Users of a failed backend go to another one.
  # Any response to `OPTIONS /` will do. If your backends have a page that says whether they work, use
  # { path: /healthz }.
  health: { path: /, method: OPTIONS, statuses: [100-599], timeout: 2s }

listen:
  # Clients. 0.0.0.0:8080 accepts them from other machines, too.
  data: 127.0.0.1:8080
  # `ringway status`, `ringway top` and metrics. It asks for no password, so keep others out.
  admin: 127.0.0.1:8081

# The first route that matches a request says where its key is.
routes:
  # The proxy gives each browser the cookie `visit`, which keeps it at the backend that responded first. The backends'
  # own cookies need no setting. Choose a name that no backend uses.
  - key: { sticky_cookie: visit }
  # If all requests of a user name the user, take the key from there instead. /users/anna/cart has the key `anna`:
  # - match: { path: "/users/{name}/**" }
  #   key: { path: name }
