# ringway as `cargo xtask peers` runs it. {{NAMES}} are filled in. All other settings have their defaults.
cluster: { replicas: 1 }
backends:
  list: { {{SERVERS}} }
  {{HEALTH}}
listen:
  data: {{LISTEN}}
  admin: {{ADMIN}}
routes:
  {{OTHER_ROUTES}}- { match: { path: "/kv/{key}" }, key: { {{KEY}} } }
# Every peer has the same number of workers. The limits allow thousands of concurrent requests, because memory
# is measured with that many.
edge: { workers: 1, concurrency_max: {{CONNECTIONS}} }
upstream: { connections_per_node_max: {{CONNECTIONS}}{{UPSTREAM}} }
{{TLS}}
{{FRONT_DOOR}}
{{ACCESS_LOG}}
