{{- if (.Values.autoscaling).enabled }}
{{- $scaling := .Values.autoscaling }}
{{- $min := $scaling.minReplicas | default .Values.replicaCount }}
{{- if lt (int $scaling.maxReplicas) (int $min) }}
  {{- fail (printf "set `autoscaling.maxReplicas` to at least %v" $min) }}
{{- end }}
{{- $metrics := $scaling.metrics | default list }}
{{- with $scaling.targetCPUUtilizationPercentage }}
  {{- $containers := prepend ($.Values.sidecars | default list) (dict "name" "ringway" "resources" $.Values.resources) }}
  {{- range $.Values.initContainers }}
    {{- if .restartPolicy }}{{ $containers = append $containers . }}{{ end }}
  {{- end }}
  {{- range $containers }}
    {{- if not (or ((.resources).requests).cpu ((.resources).limits).cpu) }}
      {{- fail (printf "autoscaling by CPU time needs `resources.requests.cpu` in the container `%v`" .name) }}
    {{- end }}
  {{- end }}
  {{- $cpu := dict "name" "cpu" "target" (dict "type" "Utilization" "averageUtilization" .) }}
  {{- $metrics = append $metrics (dict "type" "Resource" "resource" $cpu) }}
{{- end }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
{{ include "ringway.metadata" (dict "root" .) }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ include "ringway.fullname" . | quote }} }
  minReplicas: {{ $min }}
  maxReplicas: {{ $scaling.maxReplicas }}
  {{- with $metrics }}
  metrics: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with $scaling.behavior }}
  behavior: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
