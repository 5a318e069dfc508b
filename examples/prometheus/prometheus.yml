# The intervals are short, so that the first graphs appear soon. config/observability/prometheus.yml is for production.
global:
  scrape_interval: 2s
  evaluation_interval: 2s

# `run` and compose.yaml put config/observability/ringway-alerts.yml beside this file.
rule_files: [ringway-alerts.yml]

scrape_configs:
  # The alerts and the dashboard need this job name and the label `cluster`.
  - job_name: ringway
    static_configs:
      # The admin listener in compose.yaml. `run` replaces the address.
      - targets: ["proxy:8081"]
        labels: { cluster: example }
