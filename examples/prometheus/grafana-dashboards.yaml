# compose.yaml mounts the shipped dashboard in this directory.
apiVersion: 1
providers:
  - name: ringway
    type: file
    options: { path: /etc/grafana/dashboards }
