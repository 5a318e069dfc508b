# Prometheus for a ringway cluster. Replace the targets by the admin listeners of your proxies and nodes.
# If `admin.token_file` is set, use the addresses in `admin.probes`, which need no token.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [ringway-alerts.yml]

scrape_configs:
  - job_name: ringway
    static_configs:
      # The processes of config/proxy.yaml and config/kv-1.yaml to kv-5.yaml.
      - targets: ["127.0.0.1:8081", "127.0.0.1:8201", "127.0.0.1:8202", "127.0.0.1:8203", "127.0.0.1:8204", "127.0.0.1:8205"]
        # The alerts and the dashboard tell clusters apart by this label. In a cluster with proxies, the dashboard
        # counts requests only at the proxies. So storage nodes that clients use directly need a value of their own.
        labels: { cluster: main }
