{{- $config := include "ringway.config" . | fromYaml }}
{{- $admin := list $config.admin.probes (dig "listen" "admin" ":8081" $config) }}
{{- if not (regexMatch "^[a-z]" (include "ringway.fullname" .)) }}
  {{- fail "the name of a Service must begin with a letter; set `fullnameOverride`" }}
{{- end }}
apiVersion: v1
kind: Service
{{ include "ringway.metadata" (dict "root" . "annotations" .Values.service.annotations) }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "ringway.selectorLabels" . | nindent 4 }}
  ports:
    {{- range $name, $port := include "ringway.clientPorts" . | fromYaml }}
      {{- if regexMatch (printf ":%v\"" $port) (toJson $admin) }}
        {{- fail (printf "config: `admin.probes` or `listen.admin` has the port %v; choose another one" $port) }}
      {{- end }}
    - name: {{ $name }}
      port: {{ hasPrefix "http" $name | ternary $.Values.service.port $port }}
      targetPort: {{ $name }}
    {{- else }}
      {{- fail "config has neither `routes` nor a Redis pool; add for example `routes: [{ key: { target: true } }]`" }}
    {{- end }}
