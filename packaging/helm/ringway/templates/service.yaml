apiVersion: v1
kind: Service
{{ include "ringway.metadata" (dict "root" . "annotations" .Values.service.annotations) }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "ringway.selectorLabels" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "ringway.clientPorts" . | fromYaml }}
    - name: {{ $name }}
      port: {{ hasPrefix "http" $name | ternary $.Values.service.port $port }}
      targetPort: {{ $name }}
    {{- else }}
      {{- fail "config has neither `routes` nor a Redis pool; add for example `routes: [{ key: { target: true } }]`" }}
    {{- end }}
