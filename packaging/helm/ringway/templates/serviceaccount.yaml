{{- if .Values.serviceAccount.create }}
{{- $name := include "ringway.serviceAccountName" . }}
apiVersion: v1
kind: ServiceAccount
{{ include "ringway.metadata" (dict "root" . "name" $name "annotations" .Values.serviceAccount.annotations) }}
{{- end }}
