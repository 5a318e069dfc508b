{{- if .Values.rbac.create }}
{{- range $namespace := include "ringway.namespaces" . | fromJsonArray }}
{{- if contains "$" $namespace }}
  {{- fail "config: a Role needs `kubernetes.namespace` without a variable; write the name, or take the line out" }}
{{- end }}
{{- $name := include "ringway.fullname" $ }}
{{- /* Releases of one name in several namespaces may read the same namespace. */}}
{{- if ne $namespace $.Release.Namespace }}{{ $name = print $name "." $.Release.Namespace }}{{ end }}
{{- $metadata := include "ringway.metadata" (dict "root" $ "name" $name "namespace" $namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ $metadata }}
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ $metadata }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ include "ringway.serviceAccountName" $ | quote }}
    namespace: {{ $.Release.Namespace | quote }}
{{- end }}
{{- end }}
