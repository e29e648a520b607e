{{/* The URL of the pods that `servers` selects; empty without a selector. */}}
{{- define "ringway.serversUrl" -}}
{{- with .Values.servers }}{{ if .selector -}}
http://{{ include "ringway.name" $ }}-servers:{{ .port | default 3001 }}{{ .path | default "/mcp" }}
{{- end }}{{ end }}
{{- end }}

{{/* Takes the value `backup`, and gives the setting as an inline table. */}}
{{- define "ringway.backup" -}}
{{- $options := list }}
{{- range $name, $value := .options }}{{ $options = append $options (printf "%q = %q" $name (toString $value)) }}{{ end -}}
{ url = {{ quote .url }}, key = "${file:/run/ringway-backup/backup.key}", options = { {{ join ", " $options }} }
{{- with .history }}, history = {{ quote . }}{{ end }}
{{- with .interval }}, interval = {{ quote . }}{{ end }}
{{- if .readOnly }}, read_only = true{{ end }} }
{{- end }}

{{/* The text of node.toml. */}}
{{- define "ringway.config" -}}
{{- if .Values.config }}
  {{- .Values.config }}
{{- else }}
  {{- $urls := include "ringway.serversUrl" . | default .Values.upstream | default "" | join "," }}
  {{- $urls = regexSplit `[,\s]+` $urls -1 | compact }}
  {{- if $urls }}upstream = {{ toRawJson $urls }}{{ else }}# No routes.{{ end }}
{{- end }}
{{- end }}

{{/*
The configuration as JSON, with all routes under `route`. It has only `Error` if Helm can't parse it; `ringway check`
then decides.
*/}}
{{- define "ringway.settings" -}}
{{- $settings := include "ringway.config" . | fromToml | toJson | fromJson }}
{{- $routes := list }}
{{- if kindIs "slice" $settings.route }}
  {{- range $settings.route }}{{ if kindIs "map" . }}{{ $routes = append $routes . }}{{ end }}{{ end }}
{{- end }}
{{- with $settings.upstream }}{{ $routes = append $routes (dict "upstream" .) }}{{ end }}
{{- set $settings "route" $routes | toJson }}
{{- end }}

{{/* Takes (context, key), and gives a top-level setting, or nothing. Also finds it in TOML that Helm can't parse. */}}
{{- define "ringway.setting" -}}
{{- $settings := include "ringway.settings" (first .) | fromJson }}
{{- if hasKey $settings "Error" }}
  {{- $line := regexFind (printf `(?m)^\s*["']?%s["']?\s*=.*` (last .)) (first .).Values.config }}
  {{- $settings = fromToml (trim $line) }}
{{- end }}
{{- get $settings (last .) }}
{{- end }}

{{/* A JSON list of the upstream URLs that can be checked from outside a node: no sidecars, references or SRV names. */}}
{{- define "ringway.upstreams" -}}
{{- $urls := list }}
{{- range (include "ringway.settings" . | fromJson).route }}
  {{- range kindIs "slice" .upstream | ternary .upstream (list .upstream) | toStrings }}
    {{- $isValid := regexMatch `^https?://([^/@]*@)?(\[[0-9a-fA-F:]+\]|[-\w.]+)(:\d+)?([/?]|$)` . }}
    {{- if and $isValid (not (regexMatch `\$\{|://(_|127\.|localhost\b|\[::1\])` .)) }}
      {{- $urls = append $urls . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- without (uniq $urls) (include "ringway.serversUrl" .) | toJson }}
{{- end }}

{{/* Changes when a setting changes that a running node can't reload. Unknown keys count as such. */}}
{{- define "ringway.restartChecksum" -}}
{{- $settings := include "ringway.settings" . | fromJson }}
{{- $fixed := omit $settings "route" "upstream" "auth" "trusted_proxies" "allowed_origins" "allowed_hosts" "log" "log_format"
      "max_connections" "max_connections_per_client" "max_sessions" "max_buffered_bytes" "new_sessions_per_second"
      "header_timeout" "body_timeout" "send_timeout" "keep_alive_timeout" }}
{{- hasKey $settings "Error" | ternary .Values.config (toJson $fixed) | sha256sum }}
{{- end }}

{{/* The MiB that a node needs at its limits. An idle Node.js server takes 42 MiB. */}}
{{- define "ringway.memoryMi" -}}
{{- $settings := include "ringway.settings" . | fromJson }}
{{- $sessions := 0 }}
{{- $spares := 0 }}
{{- $buffered := 134217728 }}
{{- range $settings.route }}
  {{- $buffered = max $buffered (mul 4 (.max_body_bytes | default 0)) }}
  {{- if .command }}
    {{- $sessions = add $sessions (.max_sessions | default 200) }}
    {{- $spares = add $spares (.spare | default 0) }}
  {{- end }}
{{- end }}
{{- $processes := add $spares (min $sessions ($settings.max_sessions | default $sessions)) }}
{{- add 512 (div ($settings.max_buffered_bytes | default $buffered) 262144) (mul 64 $processes) }}
{{- end }}

{{/* The `auto` memory limit. Kubernetes refuses a limit below the request. */}}
{{- define "ringway.memoryLimit" -}}
{{- $needed := include "ringway.memoryMi" . }}
{{- $request := (.Values.resources.requests).memory | default 0 | include "ringway.string" }}
{{- $unit := regexFind `[a-zA-Z]*$` $request }}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
      "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- if not (hasKey $factors $unit) }}
  {{- fail (printf "resources.requests.memory is %s, not a quantity such as 512Mi or 2G" $request) }}
{{- end }}
{{- gt (mulf (trimSuffix $unit $request) (get $factors $unit)) (mulf $needed 0x1p20) | ternary $request (printf "%sMi" $needed) }}
{{- end }}

{{- define "ringway.serversSelector" -}}
{{- include "ringway.stringMap" .Values.servers.selector }}
{{- end }}
