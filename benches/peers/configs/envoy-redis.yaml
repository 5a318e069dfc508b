# Envoy in front of Redis, as `cargo xtask peers` runs it. {{NAMES}} are filled in.
static_resources:
  listeners:
    - name: clients
      address: { socket_address: { address: 127.0.0.1, port_value: {{PORT}} } }
      tcp_backlog_size: 4096
      filter_chains:
        - filters:
            - name: envoy.filters.network.redis_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.redis_proxy.v3.RedisProxy
                stat_prefix: clients
                settings: { op_timeout: 15s }
                prefix_routes: { catch_all_route: { cluster: nodes } }
  clusters:
    - name: nodes
      type: STATIC
      connect_timeout: 10s
      lb_policy: RING_HASH
      load_assignment:
        cluster_name: nodes
        endpoints:
          - lb_endpoints:
              {{ENDPOINTS}}
