{{/* ringway's file: `config` with the settings of a pod. A text keeps its lines, and only gets further settings. */}}
{{- define "ringway.config" -}}
{{- $example := "{ backends: { kubernetes: { service: backend } }, routes: [{ key: { target: true } }] }" }}
{{- $given := .Values.config | default (fromYaml $example) }}
{{- $isText := kindIs "string" $given }}
{{- $config := deepCopy $given }}
{{- if $isText }}
  {{- $config = fromYaml $given }}
  {{- with $config.Error }}{{ fail (print "config is no valid YAML; `ringway check` names the line: " .) }}{{ end }}
{{- end }}
{{- if $isText }}{{ $given = $given | trimPrefix "\ufeff" | replace "\r\n" "\n" }}{{ end }}
{{- $failover := .Values.failover }}
{{- range $path, $state := include "ringway.failoverOfPools" $config | fromJson }}
  {{- if and (eq $state "required") (not (kindIs "bool" $failover)) }}
    {{- $ifTrue := "`--set failover=true` if its pods are caches or keep nothing that must last" }}
    {{- $ifFalse := "`--set failover=false` if each pod keeps data that no other has" }}
    {{- fail (printf "`%s` needs the value `failover`: add %s, or %s" $path $ifTrue $ifFalse) }}
  {{- else if or (eq $state "required") (and (eq $state "optional") $failover) }}
    {{- include "ringway.setFailover" (list $config $path $failover) }}
    {{- if $isText }}{{ $given = include "ringway.withFailover" (list $given $path $failover) }}{{ end }}
  {{- end }}
{{- end }}
{{- $ofPod := .Files.Get "files/pod-settings.yaml" | fromYaml }}
{{- if not $config.routes }}{{ $ofPod = omit $ofPod "listen" }}{{ end }}
{{- if and (.Values.tls).secretName (not (hasKey $config "tls")) }}
  {{- $pair := dict "certificate" "/etc/ringway-tls/tls.crt" "key" "/etc/ringway-tls/tls.key" }}
  {{- $ofPod = set $ofPod "tls" (list $pair) }}
{{- end }}
{{- $workers := include "ringway.workers" . | int }}
{{- $needsWorkers := and $workers (not (hasKey ($config.edge | default dict) "workers")) }}
{{- if and $needsWorkers (not (and $isText (hasKey $config "edge"))) }}
  {{- $_ := set $ofPod.edge "workers" $workers }}
{{- end }}
{{- /* Kubernetes 1.35 and later give a pod the zone of its machine. `default` stands for no zone. */}}
{{- $router := dict "router" (dict "zone" "${RINGWAY_ZONE:-default}") }}
{{- if $isText }}
  {{- $text := $given }}
  {{- range $section, $settings := $ofPod }}
    {{- if hasKey $config $section }}
      {{- range $key, $value := $settings }}
        {{- if not (hasKey (get $config $section | default dict) $key) }}
          {{- fail (printf "config is a text with a section `%s`; add `%s: %q` to it" $section $key $value) }}
        {{- end }}
      {{- end }}
    {{- else }}
      {{- $text = print $text "\n" (dict $section $settings | toYaml) }}
      {{- if not (hasKey (fromYaml $text) $section) }}
        {{- $cause := "config is JSON, is indented or ends with `...`, so the chart cannot extend it" }}
        {{- fail (printf "%s; add these settings to it: %s" $cause (toJson $ofPod)) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and $needsWorkers (hasKey $config "edge") }}
    {{- $text = include "ringway.withWorkers" (list $text $workers) }}
  {{- end }}
  {{- $withZone := print $text "\n" (toYaml $router) }}
  {{- if and (not (hasKey $config "router")) (hasKey (fromYaml $withZone) "router") }}
    {{- $text = $withZone }}
  {{- end }}
  {{- $text }}
{{- else }}
  {{- mergeOverwrite $router $ofPod $config | toYaml }}
{{- end }}
{{- end }}

{{/* The CPU limit, or else the CPU request, rounded up and at least 2. Empty if there is neither. */}}
{{- define "ringway.workers" -}}
{{- with ((.Values.resources).limits).cpu | default ((.Values.resources).requests).cpu }}
  {{- $cores := toString . | trimSuffix "m" | float64 }}
  {{- if toString . | hasSuffix "m" }}{{ $cores = divf $cores 1000 }}{{ end }}
  {{- ceil $cores | int | max 2 | min 1024 }}
{{- end }}
{{- end }}

{{/* Takes a text with a section `edge`, and a number of workers. Adds `workers` if that changes nothing else. */}}
{{- define "ringway.withWorkers" -}}
{{- $text := first . }}
{{- $setting := print "workers: " (last .) }}
{{- $expected := fromYaml $text }}
{{- $_ := set $expected.edge "workers" (last .) }}
{{- $inFlow := regexReplaceAll `(?m)^edge:\s*\{` $text (print "${0} " $setting ",") }}
{{- $inBlock := regexReplaceAll `(?m)^edge:.*\n(?: *(?:#.*)?\n)*( +)` $text (print "${0}" $setting "\n${1}") }}
{{- range list $inFlow $inBlock }}
  {{- if eq (fromYaml . | toJson) (toJson $expected) }}{{ $text = . }}{{ end }}
{{- end }}
{{- $text }}
{{- end }}

{{/* The port of a listener. Takes the name of its setting, and its address or addresses. */}}
{{- define "ringway.port" -}}
{{- $address := last . }}
{{- if kindIs "slice" $address }}{{ $address = first $address }}{{ end }}
{{- $address = toString $address }}
{{- if or (regexMatch "^(127\\.|localhost|\\[::1\\])" $address) (not (regexMatch ":[1-9][0-9]*$" $address)) }}
  {{- fail (printf "config: other pods cannot reach `%s`; write it as \"[::]:PORT\"" (first .)) }}
{{- end }}
{{- $port := regexFind "[0-9]+$" $address }}
{{- range kindIs "slice" (last .) | ternary (last .) list }}
  {{- if not (hasSuffix (print ":" $port) (toString .)) }}
    {{- fail (printf "config: the Service leads to one port of `%s`; remove `%v`" (first $) .) }}
  {{- end }}
{{- end }}
{{- $port }}
{{- end }}

{{/* The ports for clients, by their names, as YAML. */}}
{{- define "ringway.clientPorts" -}}
{{- $config := include "ringway.config" . | fromYaml }}
{{- with ($config.listen).data }}
{{ hasKey $config "tls" | ternary "https" "http" }}: {{ include "ringway.port" (list "listen.data" .) }}
{{- end }}
{{- range $name, $pool := $config.pools }}
  {{- if and (kindIs "map" $pool) (hasKey $pool "redis") }}
    {{- $others := append (($pool.redis).cluster_listen | default list) ($pool.redis).read_listen | compact }}
    {{- range prepend $others ($pool.redis).listen }}
      {{- $port := include "ringway.port" (list (print "pools." $name ".redis.listen") .) }}
redis-{{ $port }}: {{ $port }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The namespaces whose EndpointSlices the pod's account reads, as a JSON list. */}}
{{- define "ringway.namespaces" -}}
{{- $config := include "ringway.config" . | fromYaml }}
{{- $namespaces := list }}
{{- range append (values ($config.pools | default dict)) $config.backends }}
  {{- if and (kindIs "map" .) (kindIs "map" .kubernetes) (not .kubernetes.endpoint) }}
    {{- $namespace := dig "namespace" $.Release.Namespace .kubernetes }}
    {{- if not (kindIs "string" $namespace) }}{{ fail "config: write `kubernetes.namespace` in quotes" }}{{ end }}
    {{- $namespaces = append $namespaces $namespace }}
  {{- end }}
{{- end }}
{{- $namespaces | uniq | sortAlpha | toJson }}
{{- end }}
