{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "ringway.fullname" . }}
{{- $component := dict "app.kubernetes.io/component" "metrics" }}
# The metrics have a Service of their own, so that a LoadBalancer does not publish them.
apiVersion: v1
kind: Service
{{ include "ringway.metadata" (dict "root" . "name" (print $name "-metrics") "labels" $component) }}
spec:
  clusterIP: None
  selector: {{- include "ringway.selectorLabels" . | nindent 4 }}
  ports:
    - { name: metrics, port: 8083, targetPort: probes }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "ringway.metadata" (dict "root" . "labels" .Values.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels: {{- merge (include "ringway.selectorLabels" . | fromYaml) $component | toYaml | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval | quote }}
      # The alerts and the dashboard need these two labels.
      relabelings:
        - { action: replace, targetLabel: job, replacement: ringway }
        - { action: replace, targetLabel: cluster, replacement: {{ print .Release.Namespace "/" $name | quote }} }
{{- end }}
