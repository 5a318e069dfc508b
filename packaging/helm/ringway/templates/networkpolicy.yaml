{{- if (.Values.networkPolicy).enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $config := include "ringway.config" . | fromYaml }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "ringway.metadata" (dict "root" .) }}
spec:
  podSelector:
    matchLabels: {{- include "ringway.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.egress }}, Egress{{ end }}]
  ingress:
    - ports:
        {{- range include "ringway.clientPorts" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
      {{- with $policy.clientsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - port: {{ include "ringway.port" (list "admin.probes" $config.admin.probes) }}
      {{- with $policy.metricsFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with $policy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $policy.egress }}
  egress: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
