apiVersion: v1
kind: ConfigMap
{{ include "ringway.metadata" (dict "root" .) }}
data: {{- dict "proxy.yaml" (print (include "ringway.config" .) "\n") | toYaml | nindent 2 }}
