# Envoy as `cargo xtask peers` runs it. {{NAMES}} are filled in.
static_resources:
  listeners:
    - name: clients
      address: { socket_address: { address: 127.0.0.1, port_value: {{PORT}} } }
      tcp_backlog_size: 4096
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: clients
                codec_type: {{CODEC}}
                request_headers_timeout: 10s
                common_http_protocol_options: { idle_timeout: 75s }
                {{UPGRADES}}
                {{ACCESS_LOG}}
                route_config:
                  virtual_hosts:
                    - name: all
                      domains: ["*"]
                      routes:
                        {{OTHER_ROUTES}}- match: { prefix: "/kv/" }
                          route:
                            cluster: nodes
                            timeout: 30s
                            hash_policy:
                              - header:
                                  header_name: ":path"
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
          {{TLS}}
  clusters:
    - name: nodes
      type: STATIC
      connect_timeout: 10s
      lb_policy: RING_HASH
      circuit_breakers:
        thresholds:
          - { max_connections: {{FILES}}, max_pending_requests: {{FILES}}, max_requests: {{FILES}} }
      load_assignment:
        cluster_name: nodes
        endpoints:
          - lb_endpoints:
              {{ENDPOINTS}}
      {{HEALTH_CHECKS}}
      {{UPSTREAM}}
