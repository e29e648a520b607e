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

{{/* The configuration that the values give. */}}
{{- define "ringway.config" -}}
{{- if .Values.config }}
  {{- .Values.config | trimPrefix "\ufeff" }}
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

{{/*
Takes (TOML, env, key), and gives a top-level setting, or nothing. As in the node, a variable takes precedence. Also
finds the setting in TOML that Helm can't parse.
*/}}
{{- define "ringway.effectiveSetting" -}}
{{- $key := last . }}
{{- $settings := fromToml (first .) }}
{{- if hasKey $settings "Error" }}
  {{- $settings = regexFind (printf `(?m)^\s*["']?%s["']?\s*=.*` $key) (first .) | trim | fromToml }}
{{- end }}
{{- range index . 1 }}
  {{- if and (eq (toString .name) (print "RINGWAY_" (upper $key))) .value }}{{ $_ := set $settings $key .value }}{{ end }}
{{- end }}
{{- get $settings $key }}
{{- end }}

{{/* Takes (context, key), and gives a top-level setting of the configuration, or nothing. */}}
{{- define "ringway.setting" -}}
{{ include "ringway.effectiveSetting" (list (include "ringway.config" (first .)) list (last .)) }}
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
      "proxy_protocol" "clients_use_https" "max_connections" "max_connections_per_client" "max_sessions" "max_buffered_bytes"
      "new_sessions_per_second" "header_timeout" "body_timeout" "send_timeout" "keep_alive_timeout" "edition" }}
{{- if hasKey $settings "Error" }}{{ include "ringway.config" . | sha256sum }}{{ else }}{{ toJson $fixed | sha256sum }}{{ end }}
{{- end }}

{{- define "ringway.serversSelector" -}}
{{- include "ringway.stringMap" .Values.servers.selector }}
{{- end }}
