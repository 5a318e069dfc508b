# twemproxy as `cargo xtask peers` runs it. {{NAMES}} are filled in.
main:
  listen: {{LISTEN}}
  redis: true
  hash: fnv1a_64
  distribution: ketama
  timeout: 15000
  backlog: 4096
  servers:
    {{SERVERS}}
