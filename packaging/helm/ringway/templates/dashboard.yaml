{{- if .Values.dashboard.enabled }}
{{- $name := print (include "ringway.fullname" .) "-dashboard" }}
apiVersion: v1
kind: ConfigMap
{{ include "ringway.metadata" (dict "root" . "name" $name "labels" .Values.dashboard.labels) }}
data: {{- (.Files.Glob "files/ringway-dashboard.json").AsConfig | nindent 2 }}
{{- end }}
