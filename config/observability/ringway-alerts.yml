# Alerts for Prometheus. `critical`: clients notice. `warning`: something must be done today.
# The job in prometheus.yml must have the name `ringway`, and all processes of a cluster the same label `cluster`.
groups:
  - name: ringway
    rules:
      - alert: RingwayPartitionsNotServed
        # The second part finds partitions that no node leads also if the members cannot ask each other. It needs the
        # figures of every live member. Backends that all fail their health checks are tried, and may serve.
        expr: >-
          max by (cluster, state) (ringway_partitions{state!="served"} unless on (cluster, instance, pool) (
            ringway_backend_up
            and on (cluster, instance, pool) ringway_findings{code="health_ignored"} > 0
            and on (cluster, instance, pool) rate(ringway_requests_total{status="2xx"}[2m]) > 0)) > 0
          or label_replace(
            max by (cluster) (sum by (cluster, instance) (ringway_partitions))
            - sum by (cluster) (ringway_owner_led), "state", "no_primary", "", "") > 0
          and on (cluster) (
            count by (cluster) (ringway_members{state="alive"})
            >= max by (cluster) (ringway_members{state="alive"}))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions are not served ({{ $labels.state }})"
          next: Type `ringway status`. Its lines with `NOT OK` say what to do, usually to start dead nodes.

      # Each pool and route by itself: a busy pool would hide the failures of a quiet one. Requests with neither
      # a pool nor a route get 5xx if they are malformed, or at a limit, which RingwayRefusesClients reports.
      - alert: RingwayRequestsFail
        expr: >-
          sum by (cluster, instance, pool, route) (
            rate(ringway_requests_total{status="5xx"}[5m]) or -rate(ringway_requests_expected_errors_total[5m])
            or label_replace(rate(ringway_requests_incomplete_total[5m]), "status", "incomplete", "", ""))
          > 0.01 * sum by (cluster, instance, pool, route) (rate(ringway_requests_total[5m]))
          unless on (pool, route) ringway_requests_total{pool="", route="none"}
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $labels.instance }} fails {{ $value | printf "%.1f" }} requests per second, more than 1 %
            {{- with $labels.pool }} in the pool {{ . }}{{ end }}
            {{- if ne $labels.route "none" }} on the route {{ $labels.route }}{{ end }}
            {{- range printf `topk(1, rate(ringway_grpc_calls_total{instance=%q, pool=%q, route=%q,
            code=~"UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[5m]) > 0)`
            $labels.instance $labels.pool $labels.route | query }}; gRPC calls end as {{ .Labels.code }}{{ end }}
          next: >-
            Type `ringway status`. If it says `ok`, look at ringway_errors_total, which counts the errors of ringway
            by reason. All other errors come from the backends behind it.

      # A request whose client has left has no status, so RingwayRequestsFail does not see it.
      - alert: RingwayClientsGiveUp
        expr: max by (cluster, instance, pool) (ringway_findings{code="clients_give_up", severity="problem"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Clients give up waiting at {{ $labels.instance }}{{ with $labels.pool }} in the pool {{ . }}{{ end }}"
          next: Type `ringway status`, which names slow backends and routes.

      # A 4xx is no failure, so RingwayRequestsFail does not see it. The proxy tells an outage from the faults of single clients.
      - alert: RingwayRequestsRejected
        expr: max by (cluster, instance, pool) (ringway_findings{code=~"requests_rejected|refusals", severity="problem"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Requests are rejected at {{ $labels.instance }}{{ with $labels.pool }} in the pool {{ . }}{{ end }}"
          next: Type `ringway status`, which names the status or the reason, and the next step.

      - alert: RingwayGrpcCallsRefused
        expr: >-
          sum by (cluster, pool, route, code) (
            rate(ringway_grpc_calls_total{code=~"RESOURCE_EXHAUSTED|UNAUTHENTICATED|PERMISSION_DENIED"}[5m]))
          / ignoring (code) group_left () sum by (cluster, pool, route) (rate(ringway_grpc_calls_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the gRPC calls on the route {{ $labels.route }} end as {{ $labels.code }}"
          next: Type `ringway status`, which names a method and the next step.

      - alert: RingwayRefusesClients
        expr: sum by (cluster, instance, reason) (rate(ringway_edge_rejections_total[5m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses clients, because a limit is reached ({{ $labels.reason }})"
          next: >-
            overloaded: `ringway status` says whether this process lacks CPU time; then raise its CPU limit, or add
            proxies. Otherwise it names slow backends; add backends, or raise edge.concurrency_max.
            connections_max: `ss -tn` on this machine shows which client has the connections; stop it, or raise
            edge.connections_max. open_files: raise LimitNOFILE= of systemd.

      - alert: RingwayLacksCpuTime
        expr: rate(ringway_workers_saturated_seconds_total[5m]) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Requests wait for the CPU time of {{ $labels.instance }}"
          next: Raise its CPU limit and edge.workers, add proxies, or send fewer requests.

      - alert: RingwayNodeOverloaded
        expr: sum by (cluster, node) (rate(ringway_upstream_overload_refusals_total[2m])) > 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.node }} is overloaded: {{ $value | printf "%.1f" }} requests per second get 503'
          next: >-
            Type `ringway status` at a proxy. If most nodes are overloaded, send fewer requests, or give the nodes more
            CPU time or faster disks. If few are, look for a hot key.

      - alert: RingwayProcessDown
        expr: up{job="ringway"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          next: >-
            If it does not run, start it; the end of its log says why it ended. If it runs, check the network
            between Prometheus and its admin listener, and the token.

      # All that makes `ringway status` fail, also if no other alert covers it.
      - alert: RingwayProblemLasts
        expr: max by (cluster, pool) (ringway_problems) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.pool }}The pool {{ . }}{{ else }}ringway{{ end }} has had a problem for 15 minutes"
          next: >-
            Type `ringway status`, which names the problem and the next step. If it says `ok`, ringway_findings shows
            which process has the problem.

      # Refused requests, a slow pool, rows left on hold: what few clients notice, and no operator has mended.
      - alert: RingwayWarningLasts
        expr: max by (cluster, pool) (ringway_warnings) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.pool }}The pool {{ . }}{{ else }}ringway{{ end }} has had a warning for an hour"
          next: >-
            Type `ringway status`, which names the warning and the next step. ringway_findings shows which process has it.

      - alert: RingwayCopiesMissing
        expr: max by (cluster) (ringway_partitions_short_of_copies) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have too few copies"
          next: Type `ringway status`. Stop no other node, and replace no disk, until it says `ok`.

      - alert: RingwayDiskImpaired
        expr: ringway_disk_impaired == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, slow, failing or being compacted"
          next: Type `ringway status`, which says what is wrong with the disk.

      - alert: RingwayDiskNearlyFull
        expr: ringway_store_space_low == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or full"
          next: Free space on it, delete values, or start more nodes.

      - alert: RingwayBackendDown
        expr: ringway_backend_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.pool }}{{ . }}/{{ end }}{{ $labels.node }} fails the health checks of {{ $labels.instance }}"
          next: Type `ringway status`, which has the reason. Then repair the backend, or take it out of the list.

      # Backends only: the members of a cluster report what their partitions lack.
      - alert: RingwayBackendFails
        expr: >-
          (sum by (cluster, pool, node) (rate(ringway_upstream_answers_total{status="5xx"}[10m])
            or label_replace(rate(ringway_upstream_broken_responses_total[10m]), "status", "broken", "", "")
            or label_replace(rate(ringway_upstream_stalled_responses_total[10m]), "status", "stalled", "", ""))
          + sum by (cluster, pool, node) (rate(ringway_upstream_failures_total[10m])))
          / (sum by (cluster, pool, node) (rate(ringway_upstream_answers_total[10m]))
          + sum by (cluster, pool, node) (rate(ringway_upstream_failures_total[10m])))
          >= 0.5 and on (cluster, pool, node) ringway_backend_up == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ with $labels.pool }}{{ . }}/{{ end }}{{ $labels.node }} fails {{ $value | humanizePercentage }} of its requests"
          next: >-
            See the log of this backend. `ringway status` says how it fails. Repair it, or take it out of the list.

      - alert: RingwayBackendsUnreadable
        expr: ringway_backends_readable == 0 or ringway_backends_unusable_entries > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use all of the list of {{ with $labels.pool }}the pool {{ . }}{{ else }}backends{{ end }}"
          next: Type `ringway status --admin URL` with the admin listener of this proxy. It has the reason.

      - alert: RingwayTableUnreadable
        expr: ringway_table_readable == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not follow the source of the table {{ $labels.table }}"
          next: Type `ringway status --admin URL` with the admin listener of this proxy. It has the reason.

      - alert: RingwayRedisUnusable
        expr: ringway_redis_problems > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Commands for Redis fail at {{ $labels.instance }}, in the pool {{ $labels.pool }}"
          next: Type `ringway status --admin URL` with the admin listener of this proxy. It names the backend and the next step.

      - alert: RingwayRedisWarning
        expr: ringway_redis_warnings > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The pool {{ $labels.pool }} at {{ $labels.instance }} needs attention: a change is not active, keys may be lost, or commands wait"
          next: Type `ringway status --admin URL` with the admin listener of this proxy. It has the reason.

      - alert: RingwayBackendUnresolved
        expr: ringway_backend_unresolved == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The host name of {{ with $labels.pool }}{{ . }}/{{ end }}{{ $labels.node }} does not resolve at {{ $labels.instance }}"
          next: >-
            Correct the name in the list or in DNS before the next restart, after which the backend gets no requests.
            `ringway status` has the name.

      - alert: RingwayBackendDrained
        expr: ringway_backend_drained == 1
        for: 45m
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.pool }}{{ . }}/{{ end }}{{ $labels.node }} is drained: other backends have its keys"
          next: >-
            Take `drain: true` out of the list if the backend is to be used again. Otherwise, remove the backend.

      - alert: RingwayNodeDraining
        expr: max by (cluster, node) (ringway_node_draining) == 1
        for: 45m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is being drained, and still has partitions"
          next: >-
            Type `ringway status`, which says what the moves wait for. `ringway activate {{ $labels.node }}` takes the
            drain back.

      # A map that is changing differs between two scrapes, so only maps that stand still are compared.
      - alert: RingwayMapsDiffer
        expr: >-
          count by (cluster, pool, zone) (count_values by (cluster, pool, zone) ("digest", ringway_map_digest)) > 1
          unless on (cluster, pool) changes(ringway_map_digest[2m]) > 0
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: >-
            The processes have {{ $value }} different maps{{ with $labels.pool }} of the pool {{ . }}{{ end }},
            so they may send one key to different backends
          next: >-
            ringway_map_digest shows which processes differ. Compare `ringway status` at two of them: their lists,
            their placement settings and their commits must be the same.

      # One large partition takes long, so copied bytes count as progress, too. A copy that fails again and again makes
      # the number of values flicker, so only a change of its maximum counts.
      - alert: RingwayMoveStandsStill
        expr: >-
          max by (cluster, pool) (ringway_move_remaining_partitions) > 0
          unless on (cluster, pool) (
            changes(ringway_move_remaining_partitions[10m]) > 0
            or max_over_time(ringway_move_remaining_values[5m]) != max_over_time(ringway_move_remaining_values[5m] offset 5m)
            or rate(ringway_handoff_bytes_total[10m]) > 0 or rate(ringway_backend_copied_bytes_total[10m]) > 0
            or changes(ringway_redis_move_percent[10m]) > 0 or changes(ringway_redis_move_copied_bytes[10m]) > 0
            or ringway_moves_paused == 1)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $value }} partitions{{ with $labels.pool }} of the pool {{ . }}{{ end }} have yet to move, and nothing
            moves
          next: Type `ringway status`, which says what the move waits for.

      - alert: RingwayMovesPaused
        expr: max by (cluster) (ringway_moves_paused) == 1
        for: 45m
        labels: { severity: warning }
        annotations:
          summary: An operator has paused the moves of partitions, so lost copies are not replaced
          next: Type `ringway status`, which names the operator. `ringway resume` ends the pause.

      - alert: RingwayNodeSlow
        expr: >-
          (ringway:node_response_seconds:p90 > 0.025)
          > on (cluster, pool) group_left () 4 * quantile by (cluster, pool) (0.5, ringway:node_response_seconds:p90)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ with $labels.pool }}{{ . }}/{{ end }}{{ $labels.node }} is slow: its p90 is {{ $value | humanizeDuration }}"
          next: Look at its disk, CPU and network.

      - alert: RingwayHotKey
        expr: >-
          ringway_hot_key_requests_ratio > 0.2
          and ringway_hot_key_requests_ratio
          * on (cluster, instance, pool) group_left ()
          sum by (cluster, instance, pool) (rate(ringway_requests_total[5m])) > 100
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One key gets {{ $value | humanizePercentage }} of the requests{{ with $labels.pool }} of the pool {{ . }}{{ end }} at {{ $labels.instance }}"
          next: >-
            The hash of the key is {{ $labels.hash }}; `ringway explain KEY` shows the hash of a key. Keep the value
            in the clients, or slow down the client that asks for it. In a storage cluster, if reads may be stale, also
            read it from all copies (`reads: any` in the route). For caches, set `spread`; otherwise `queue` protects
            the other keys of its backend.

      - alert: RingwayPathBroken
        expr: ringway_broken_paths > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reaches {{ $value }} members only in part"
          next: >-
            Type `ringway status --admin URL` with the admin listener of this member. It names the ports to open, or
            the address to correct.

      - alert: RingwayOtherKeyring
        expr: >-
          sum by (cluster, instance)
          (increase(ringway_gossip_packets_total{event=~"dropped_(key|tag|unsealed)"}[10m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} receives gossip that its keyring does not decrypt"
          next: >-
            Type `ringway status --admin URL` with the admin listener of this member. It names the sender. If the
            sender belongs to this cluster, give it the same keys.

      - alert: RingwayCertificateExpired
        expr: ringway_tls_certificate_expiry_timestamp_seconds < time()
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.file }} at {{ $labels.instance }} has expired, so handshakes fail"
          next: Renew it. New files are in use within 20 s.

      # Write a shorter time if your certificates are valid for a few days only.
      - alert: RingwayCertificateExpires
        expr: 0 <= ringway_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.file }} at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          next: Renew it. New files are in use within 20 s.

      - alert: RingwayFilesRunOut
        expr: process_open_fds{job="ringway"} > 0.7 * process_max_fds{job="ringway"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }} has {{ $value }} files open, more than 70 % of its limit; near the limit it
            refuses clients
          next: Raise the limit (LimitNOFILE= of systemd), and restart the process.

      - alert: RingwayBug
        expr: >-
          increase(ringway_panics_total[1h]) > 0
          or increase(ringway_claim_conflicts_total[1h]) > 0
          or increase(ringway_claim_alarms_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has counted something that must never happen"
          next: Save the log of this process, and report it.

      - alert: RingwayStoredValueDamaged
        expr: increase(ringway_store_corrupt_reads_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "A stored value at {{ $labels.instance }} fails its checksum, and is not served"
          next: Replace the disk, as docs/operations/maintain.md describes. The node then gets its data from the others.

      # The p90 of a backend's response times. `>= 0` leaves backends without requests out.
      - record: ringway:node_response_seconds:p90
        expr: >-
          histogram_quantile(0.9, sum by (cluster, pool, node, le) (rate(ringway_upstream_duration_seconds_bucket[5m]))) >= 0
