# docker compose --file examples/prometheus/compose.yaml up
# Every published port is on loopback, because Grafana has no login.

x-ringway: &ringway
  build: { context: ../.., dockerfile: packaging/container/Containerfile }

x-backend: &backend
  image: docker.io/library/python:3.13-slim
  # Without an init process, Python would ignore the signal that stops the container.
  init: true
  volumes: ["../backend.py:/backend.py:ro"]

services:
  web-1: { <<: *backend, command: "python3 /backend.py web-1 0.0.0.0:3000" }
  web-2: { <<: *backend, command: "python3 /backend.py web-2 0.0.0.0:3000" }
  web-3: { <<: *backend, command: "python3 /backend.py web-3 0.0.0.0:3000" }

  proxy:
    <<: *ringway
    command: proxy /etc/ringway/proxy.yaml
    environment:
      LISTEN: 0.0.0.0:8080
      ADMIN_LISTEN: 0.0.0.0:8081
      WEB_1: web-1:3000
      WEB_2: web-2:3000
      WEB_3: web-3:3000
    volumes: ["./proxy.yaml:/etc/ringway/proxy.yaml:ro"]
    ports: ["127.0.0.1:8080:8080"]
    depends_on: [web-1, web-2, web-3]

  traffic:
    <<: *ringway
    command: load --target http://proxy:8080/users/{key} --read-ratio 1 --rate 20 --duration 1h
    depends_on: [proxy]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../config/observability/ringway-alerts.yml:/etc/prometheus/ringway-alerts.yml:ro
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
    volumes:
      - ./grafana-datasource.yaml:/etc/grafana/provisioning/datasources/ringway.yaml:ro
      - ./grafana-dashboards.yaml:/etc/grafana/provisioning/dashboards/ringway.yaml:ro
      - ../../config/observability/ringway-dashboard.json:/etc/grafana/dashboards/ringway.json:ro
    ports: ["127.0.0.1:3000:3000"]
    depends_on: [prometheus]
