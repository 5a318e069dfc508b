# For a proxy in front of backends, write `backends` in place of `gossip`. `cluster` may then be left out.
# `cluster.replicas`, 3 by default, is the number of backends that can serve a key: if the first one fails, the next one
# gets the key's requests. config/backends.yaml shows the settings of this section.
# backends: { list: { web-1: "10.0.0.11:8080" } }

# Further services behind this proxy, up to 1024, each with backends of its own. `NAME: [ADDRESS]` is enough. Beside
# further settings, write `NAME: { list: [ADDRESS] }`. In both forms, each backend is named after its address. A pool
# takes all settings of `backends`, those of the placement in `cluster`, and its own `retry_budget`, `outlier` and
# `upstream` (`total_timeout`, `head_timeout`, `retries`, `protocol`, `tls`). It takes over the timeouts, retries,
# protocol, `retry_budget` and `outlier` of this file, but neither its placement nor its TLS. A file with `pools` needs
# neither `gossip` nor `backends`. config/pools.yaml is a file to start from. With `redis`, the servers of a pool are Redis
# or Valkey, and the pool has a listener in place of routes; config/redis.yaml shows these settings. With `own_zone: true`,
# a pool uses only the backends of `router.zone`; see docs/guide/zones.md.
# pools: { web: { list: { web-1: "10.0.0.12:8080" } }, pictures: ["10.0.0.13:8080"] }

# Tables say in which pool a key lives, up to 64. `file` has lines like `shop-812,web`, and is read again when it changes.
# `unlisted` decides about keys without a row: `refuse` (404), a pool, `{ hash: [POOL, …] }` or `{ table: NAME }`. Default
# refuse. With `key: { mod: 1024 }`, the rows name shards: the key's number modulo 1024. `hash: murmur2` beside `mod` makes
# a number of any key, as Kafka does. With `order: bytes`, a row has all keys up to the next row's. docs/guide/lookup-tables.md has
# examples. In place of `file`, the rows can be in `etcd` (as in `backends`), or in a value of ringway's store (`store: URL`);
# `ringway move` needs one of these two. With `ask: "http://HOST/where/{key}"`, a directory is asked for each key. Its responses
# are renewed after `fresh` (default 10m), used until `keep` (24h), awaited for `timeout` (900ms), and take `memory` (256MiB).
# `token` is sent to the directory as `Authorization: Bearer`. `tls` has the certificates for `store` and `ask`.
# tables: { shops: { file: /etc/ringway/shops.csv, unlisted: refuse } }

# The first route that matches wins; none: 404. 1 to 1024 routes. Required, unless all pools have `redis`.
# `ringway kv` serves /kv/{key...} and no other path: the routes below the first one are for services of your own.
routes:
    # Name of the route in metrics and logs, 1 to 64 bytes, different for every route. Default: made from `match`.
  - name: kv
    # All conditions given must hold. `path`, `host`, `method` and `port` can be lists of up to 16 entries, of which one
    # must fit. Default: every request.
    match:
      # The path. `{name}` matches one segment; `:name` means the same. At the end, `{name...}` matches the rest of the
      # path, and `/**` matches anything, also nothing.
      path: "/kv/{key...}"
      # In place of `path`: a regular expression, or a list. It sees the path as sent, without the query. `(?<name>…)` is a
      # `{name}`. A file has at most 256 patterns.
      # pattern: '^/kv/(?<key>[0-9]+)$'
      # A host without port, or `*.` and a suffix.
      # host: shop.example
      # A method.
      # method: GET
      # The port of the listener, and never the one in `Host`.
      # port: 8080
      # Up to 8 headers, each with a text, `true` (present), `false` (absent) or a `pattern`. Clients choose their headers.
      # headers: { X-Canary: "yes" }
      # The same for query parameters, which are decoded.
      # query: { since: false }
      # `true`: upper and lower case of ASCII letters in the path are the same, as for Express. Default false.
      # ignore_case: false
      # `true`: the path matches with and without a final `/`. Default false.
      # ignore_final_slash: false
      # `true`: the path matches also with a suffix like `.json`, as for Rails. Default false.
      # ignore_suffix: false
    # The path that backends get. `{name}` copies that part of the client's path. The query stays. Default: the same path.
    # rewrite: "/kv/{key}"
    # Where the key is, one of:
    #   path: NAME     a part of match.path, decoded
    #   query: NAME    a parameter; `a+b` and `a%20b` are one key
    #   header: NAME   its value
    #   cookie: NAME   its value, without quotes around it
    #   host: true     in lower case, without port and final dot
    #   target: true   path and query as the client sent them
    #   client: true   the client's address; behind a proxy in `trusted`, the one that it names
    #   token: CLAIM   a claim of the bearer token, which is not verified
    #   certificate: uri, dns or common_name   this name in the client's certificate; see `edge.client_tls`
    #   json: POINTER  a string or an integer in the JSON body, like `/user/id`
    #   conversation: true   a hash of the model and of the messages up to the first one of the user
    #   sticky_cookie: NAME   a cookie that the proxy makes, for backends that keep sessions in memory
    # Or a list of up to 8 of them: the first one that the request has is its key. docs/guide/routing-keys.md has `any`, `join`,
    # `pattern` and `lower`. Required, unless the route has `answer` or names its `pool`.
    key: { path: key }
    # A request without a key gets 400 (`refuse`), or goes to any healthy backend (`any`). With `reads`, only writes get
    # 400. Default refuse. If the key can come from a cookie, the default is any, because a client has no cookie before
    # the first response sets it; for backends without `failover` it is reads.
    without_key: refuse
    # How fresh responses to reads must be. `primary`: a response has every write that was acknowledged before the read.
    # This depends on clocks. `confirmed`: the same, also after a virtual machine has stood still together with its
    # clock (snapshot, live migration). This costs one more round trip between nodes, and needs `claimed` ownership.
    # `any`: any owner responds, and the response may be stale. A request can override this setting with the header
    # `Ringway-Reads`: `confirmed`, `any` or `any;max_lag=500` (milliseconds). Default primary.
    reads: primary
  - name: blobs
    match: { path: "/blobs/{object...}" }
    key: { path: object }
  # A long poll, or a silent stream of events, beside short requests.
  - name: events
    match: { path: "/events/{channel}" }
    key: { path: channel }
    # Timeouts of this route, each 0s (no limit) to 24h. `total` replaces upstream.total_timeout. `head` replaces
    # upstream.head_timeout; its default is `total`, if that is set. A total timeout that the file does not set grows
    # with `head`. `idle` replaces edge.body_idle_timeout: the longest pause of the client or the backend inside a body.
    timeouts: { total: 10m, idle: 1h }
  - name: query
    match: { path: "/query/{table}", method: POST }
    key: { path: table }
    # `read`: requests only read, whatever their method, so they follow `reads` and are repeated like a GET. `method`:
    # as their method says. Default method.
    access: read
  - name: status
    match: { path: "/status/{service}" }
    key: { path: service }
    # `true`: responses with 5xx are a usual result on this route. They then count as failures neither of the requests nor
    # of the backends. Its 4xx cause no finding `requests_rejected`. Default false.
    errors_expected: true
    # The pool that gets the requests. A route with a pool needs no key: then the backend with the fewest open requests
    # responds. With `{key}` in its name, as in `pod-{key}`, the key of a request chooses among the pools that fit. Default:
    # the nodes of `gossip` or `backends`.
    # pool: web
    # The table that says in which pool a key lives, in place of `pool`. Default: none.
    # table: shops
    # For backends: new keys avoid a backend with more than `above` (1 to 10) times its share of the open requests,
    # and stay at their backend for `remember` (0s to 24h) after a request. Default: keys go to their owners.
    # busy: { above: 1.25, remember: 10m }
    # For caches: reads of hot keys leave a backend with more than `above` (1.02 to 4) times its share of the requests.
    # A write or purge reaches only the owner. `true` means 1.1. Default: keys go to their owners.
    # spread: { above: 1.1 }
    # For backends: statuses after which a request that may be repeated goes to the next backend. Default none.
    # retry_on: [502, 503]
    # The pool that gets a request if the route's backends are down, and a read as its last retry. Default none.
    # backup: spare
    # `true`: backends get `Ringway-Partition`, and after a move `Ringway-Former-Owner`. Default false.
    # owner_headers: false
    # `false`: streams and WebSockets stay at their backend when their key moves, and form no rooms. Default true.
    # follow_key: true
    # The proxy's own response to all requests of the route, which then needs no key. A route can also have the settings
    # of `front_door`. Default none.
    # answer: { status: 200, body: fine, type: text/plain }
    # `true`: requests at `listen.plain` are served, and not redirected. Default false.
    # allow_plain: false
    # The settings of `front_door` that do not hold for this route: `allow`, `deny`, `rate_limit`, `body_max`. Default none.
    # exempt: [allow]
  - name: tenants
    match: { host: "*.example", method: GET }
    # With `part`, only a part of the key is hashed, so that keys with the same part have the same owners. `until` takes
    # the text before the first occurrence of a string, and `between: ["{", "}"]` takes the text between two strings.
    # `part` cannot be used if `key` is a list. Default: the whole key.
    key: { header: X-Tenant, part: { until: ":" } }
    reads: any
    # With `reads: any`: owners that are further behind do not respond, 0s to 1h. Default: no bound.
    max_lag: 1s
    # Name of a cookie that records which writes a client has seen. The client then reads its own writes, and never an
    # older state than before, whichever owner responds. In `claimed` ownership only. A client can use the header
    # `Ringway-Session` instead. Default: no cookie.
    session_cookie: seen
  - name: sessions
    match: { path: "/session/**" }
    key: [ { cookie: session }, { header: X-User }, { client: true } ]
  - name: shop
    match: { path: "/shop/**" }
    key:
      # A cookie that the proxy makes for each client without another key. The client stays at the backend that served
      # its first request, while that backend is listed and responds. Only the last place of a list can be a sticky
      # cookie. `sticky_cookie: NAME` is enough if the other settings keep their defaults.
      sticky_cookie:
        # A name that no backend uses for its own cookies. Required.
        name: visit
        # How long a browser keeps the cookie after a response, 0s to 9600h. 0s: until the browser is closed. Default 0s.
        max_age: 0s
        # On which requests from other sites browsers send the cookie: `lax` (links), `strict` (none) or `none` (all, and
        # over TLS only). Default lax.
        same_site: lax
        # Whether browsers send the cookie over TLS only. It is always so if the client uses TLS with this proxy. Set it
        # if a proxy in front ends TLS. Default false.
        secure: false
        # The domain whose subdomains get the cookie, too. Default: only the host of the request.
        domain: shop.example
        # The path below which browsers send the cookie. Default: all paths.
        path: /shop
        # `true`: browsers keep the cookie also in a frame of another site. That needs `same_site: none`. Default false.
        partitioned: false
        # `true`: a response that sets the cookie gets `Cache-Control: private`, for a shared cache in front. Default false.
        private: false
  - name: search
    match: { path: "/search" }
    key:
      query: user
      # How the key of a path, query or cookie is read. `decoded`: all spellings of a value are one key. `sent`: the bytes
      # that the client sent, as nginx and HAProxy hash them. Default decoded. For backends that have stored data under
      # such keys there is also `as_written: true` beside `query`, `cookie` or `host`: a plus is a plus, quotes are part
      # of a cookie's value, a final dot is part of a host.
      as: decoded
  - name: pages
    match: { host: www.example }
    key: { target: true }
  - name: by-host
    key: { host: true }

# What the proxy does itself for all routes. docs/guide/headers-and-limits.md is the manual. Default: nothing.
# front_door:
#   # Headers of requests to `remove`, `set` and `add`. Default none.
#   request: { set: { X-Real-IP: "{client}" } }
#   # The same for responses; with `status` only for these; or a list of such changes. Default none.
#   response: { remove: [Server] }
#   # Up to 1024 access rules. Each has `match` like a route, `except` with one such section or up to 64, and any of
#   # `allow`, `deny` and `certificate: required`. All that fit a request apply; see docs/guide/access-rules.md.
#   # `match.path` ignores case and a final `/` here. Default none.
#   rules: [{ match: { path: "/admin/**" }, except: { path: /admin/login }, allow: [10.0.0.0/8] }]
#   # Only clients with these addresses are served. Default: all.
#   allow: [10.0.0.0/8]
#   # Clients with these addresses get 403. Default none.
#   deny: [10.0.0.9]
#   # At most `requests` in each `per` (1s to 24h), `by` client or key, `except` for these addresses; or a list of up to 4
#   # limits. Default none.
#   rate_limit: { requests: 100, per: 1s, by: client }
#   # A request with a longer body gets 413. Default: no bound.
#   body_max: 200MB
#   # Pages of other sites that may read the responses. Default none.
#   cors: { origins: ["https://app.example"] }
