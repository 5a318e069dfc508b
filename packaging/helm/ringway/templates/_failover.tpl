{{/*
Takes ringway's file as a mapping. Gives the HTTP pools with keys as JSON, by their paths `backends` and `pools.NAME`:
  on, off    the pool's own settings or its routes decide about failover
  optional   nothing decides, and ringway's default is off
  required   nothing decides, and ringway refuses the file
The rules are those of crates/program/config/src/read/failover.rs and crates/proxy/proxy/src/failover.rs.
*/}}
{{- define "ringway.failoverOfPools" -}}
{{- $config := . }}
{{- $pools := dict }}
{{- with $config.backends }}{{ $_ := set $pools "backends" . }}{{ end }}
{{- range $name, $pool := $config.pools }}{{ $_ := set $pools (print "pools." $name) $pool }}{{ end }}
{{- $result := dict }}
{{- range $path, $given := $pools }}
  {{- $pool := kindIs "map" $given | ternary $given dict }}
  {{- $hasKeys := false }}
  {{- $isImplied := or $pool.own_zone (regexMatch "[1-9]" (toString ($pool.slow_start | default ""))) }}
  {{- range $route := $config.routes }}
    {{- if and (kindIs "map" $route) $route.key }}
      {{- $own := empty $route.pool | ternary "backends" (print "pools." $route.pool) }}
      {{- $isOwn := and (not $route.table) (eq $path $own) }}
      {{- $fitsPattern := regexMatch (print "^" (regexQuoteMeta $own | replace `\{key\}` ".+") "$") $path }}
      {{- $isChosen := empty $route.table | ternary $fitsPattern (ne $path "backends") }}
      {{- if or $isChosen (eq $path (print "pools." $route.backup)) }}
        {{- $hasKeys = true }}
        {{- $isSticky := toJson $route.key | contains `"sticky_cookie":` }}
        {{- $movesKeys := or $route.busy $route.spread (kindIs "map" $route.busy) (kindIs "map" $route.spread) }}
        {{- if or $isSticky (and $isOwn $movesKeys) }}{{ $isImplied = true }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and $hasKeys (not (hasKey $pool "redis")) }}
    {{- $state := "optional" }}
    {{- if hasKey $pool "failover" }}
      {{- $state = eq (toString $pool.failover) "true" | ternary "on" "off" }}
    {{- else if $isImplied }}
      {{- $state = "on" }}
    {{- else if pick $pool "file" "dns" "etcd" "consul" "zookeeper" "kubernetes" }}
      {{- $state = "required" }}
    {{- end }}
    {{- $_ := set $result $path $state }}
  {{- end }}
{{- end }}
{{- toJson $result }}
{{- end }}

{{/* Takes ringway's file as a mapping, the path of a pool, and `failover`. Changes the mapping, and gives nothing. */}}
{{- define "ringway.setFailover" -}}
{{- $path := index . 1 }}
{{- $parent := eq $path "backends" | ternary (first .) (first .).pools }}
{{- $name := trimPrefix "pools." $path }}
{{- $pool := get $parent $name }}
{{- if not (kindIs "map" $pool) }}{{ $pool = dict "list" $pool }}{{ end }}
{{- $_ := set $parent $name (set $pool "failover" (last .)) }}
{{- end }}

{{/* Takes ringway's file as a text, the path of a pool, and `failover`. Gives the text with that setting. */}}
{{- define "ringway.withFailover" -}}
{{- $text := first . }}
{{- $path := index . 1 }}
{{- $setting := print "failover: " (last .) }}
{{- $expected := fromYaml $text }}
{{- include "ringway.setFailover" (list $expected $path (last .)) }}
{{- $name := trimPrefix "pools." $path | regexQuoteMeta }}
{{- $key := eq $path "backends" | ternary `(?m)^backends:` (print `(?m)^pools:(?s:.*?)[\s{,]` $name ":") }}
{{- $inFlow := regexReplaceAll (print $key `\s*\{`) $text (print "${0} " $setting ",") }}
{{- $inBlock := regexReplaceAll (print $key `.*\n(?: *(?:#.*)?\n)*( +)`) $text (print "${0}" $setting "\n${1}") }}
{{- $result := "" }}
{{- range list $inFlow $inBlock }}
  {{- if eq (fromYaml . | toJson) (toJson $expected) }}{{ $result = . }}{{ end }}
{{- end }}
{{- if not $result }}
  {{- $cause := printf "config is a text to which the chart cannot add `%s`" $setting }}
  {{- fail (printf "%s; write the setting into `%s` yourself, beside its `list` or source" $cause $path) }}
{{- end }}
{{- $result }}
{{- end }}

{{/* Not empty if the proxy writes a state file: for a table, or for a pool with keys and without failover. */}}
{{- define "ringway.hasState" -}}
{{- $config := include "ringway.config" . | fromYaml }}
{{- $states := include "ringway.failoverOfPools" $config | fromJson | values }}
{{- if or $config.tables (without $states "on") (.Values.persistence).existingClaim }}true{{ end }}
{{- end }}
