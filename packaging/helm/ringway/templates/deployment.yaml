{{- $config := include "ringway.config" . }}
{{- $hasState := include "ringway.hasState" . }}
{{- $labels := merge dict (.Values.podLabels | default dict) (.Values.commonLabels | default dict) }}
{{- $annotations := .Values.podAnnotations | default dict }}
apiVersion: apps/v1
kind: Deployment
{{ include "ringway.metadata" (dict "root" .) }}
spec:
  {{- if not (.Values.autoscaling).enabled }}
  replicas: {{ .Values.replicaCount }}
  {{- end }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  {{- with .Values.strategy }}
  strategy: {{- eq (.type | default "") "Recreate" | ternary (pick . "type") . | toYaml | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "ringway.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "ringway.labels" . | fromYaml) $labels | toYaml | nindent 8 }}
      annotations: {{- merge (dict "checksum/config" (sha256sum $config)) $annotations | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "ringway.serviceAccountName" . | quote }}
      automountServiceAccountToken: {{ include "ringway.namespaces" . | fromJsonArray | empty | not }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with index $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "ringway.selectorLabels" $ | nindent 14 }}
        {{- end }}
        {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: ringway
          image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [proxy, /etc/ringway/proxy.yaml]
          ports:
            {{- range $name, $port := include "ringway.clientPorts" . | fromYaml }}
            - name: {{ $name }}
              containerPort: {{ $port }}
            {{- end }}
            - name: probes
              containerPort: {{ include "ringway.port" (list "admin.probes" (fromYaml $config).admin.probes) }}
          env:
            {{- $hasZone := false }}
            {{- range .Values.env }}{{ if eq .name "RINGWAY_ZONE" }}{{ $hasZone = true }}{{ end }}{{ end }}
            {{- if not $hasZone }}
            - name: RINGWAY_ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            {{- end }}
            {{- $hasDirectory := false }}
            {{- range .Values.env }}{{ if eq .name "STATE_DIRECTORY" }}{{ $hasDirectory = true }}{{ end }}{{ end }}
            {{- if and $hasState (not $hasDirectory) }}
            - { name: STATE_DIRECTORY, value: /var/lib/ringway-state }
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- range $key := list "envFrom" "livenessProbe" "readinessProbe" "resources" "securityContext" }}
          {{- with index $.Values $key }}
          {{ $key }}: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- end }}
          {{- with .Values.lifecycle }}
          lifecycle: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: config
              mountPath: /etc/ringway
            {{- if $hasState }}
            - { name: ringway-state, mountPath: /var/lib/ringway-state }
            {{- end }}
            {{- if (.Values.tls).secretName }}
            - name: ringway-tls
              mountPath: /etc/ringway-tls
            {{- end }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "ringway.fullname" . | quote }}
        {{- if (.Values.persistence).existingClaim }}
        - { name: ringway-state, persistentVolumeClaim: { claimName: {{ quote .Values.persistence.existingClaim }} } }
        {{- else if $hasState }}
        - { name: ringway-state, emptyDir: {} }
        {{- end }}
        {{- with (.Values.tls).secretName }}
        - name: ringway-tls
          secret:
            secretName: {{ quote . }}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
