{{- define "ringway.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The name of the objects. It leaves room for the suffix `-metrics` in a Service's 63 characters. */}}
{{- define "ringway.fullname" -}}
{{- $name := include "ringway.name" . }}
{{- $ofRelease := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) }}
{{- .Values.fullnameOverride | default $ofRelease | replace "." "-" | trunc 55 | trimSuffix "-" }}
{{- end }}

{{- define "ringway.selectorLabels" -}}
app.kubernetes.io/name: {{ include "ringway.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ringway.labels" -}}
{{ include "ringway.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The metadata of an object. Takes `root`, and optionally `name`, `namespace`, `labels` and `annotations`. */}}
{{- define "ringway.metadata" -}}
{{- $labels := merge dict (.labels | default dict) (include "ringway.labels" .root | fromYaml) -}}
metadata:
  name: {{ .name | default (include "ringway.fullname" .root) | quote }}
  namespace: {{ .namespace | default .root.Release.Namespace | quote }}
  labels: {{- merge $labels (.root.Values.commonLabels | default dict) | toYaml | nindent 4 }}
  {{- with .annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{- define "ringway.serviceAccountName" -}}
{{- $account := .Values.serviceAccount }}
{{- $account.name | default ($account.create | ternary (include "ringway.fullname" .) "default") }}
{{- end }}
