{{/*
The MiB of the `auto` memory `request` and `limit`, as JSON. The request is 0 without stdio routes.

A node counts 128 MiB, and a stdio server 64 MiB: an idle Node.js server takes 42 MiB. The limit also holds a node's
connections and buffers at their maximum, and the fifth that a node keeps free.
*/}}
{{- define "ringway.memoryMi" -}}
{{- $settings := include "ringway.settings" . | fromJson }}
{{- $allowed := 0 }}
{{- $expected := 0 }}
{{- $unsized := 0 }}
{{- $buffered := 134217728 }}
{{- range $settings.route }}
  {{- $buffered = max $buffered (mul 4 (.max_body_bytes | default 0)) }}
  {{- if .command }}
    {{- $allowed = add $allowed (.max_sessions | default 200) }}
    {{- if eq (toString .state) "shared" }}
      {{- $expected = add1 $expected }}
    {{- else if .max_sessions }}
      {{- $expected = add $expected .max_sessions }}
    {{- else }}
      {{- /* Few machines hold the default of 200 servers for each route. With 14 in all, a pod requests 1 GiB. */}}
      {{- $unsized = 14 }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $allowed = min $allowed ($settings.max_sessions | default $allowed) }}
{{- $expected = min $allowed (add $expected $unsized) }}

{{- $withBuffers := add 512 (div ($settings.max_buffered_bytes | default $buffered) 262144) (mul 64 $allowed) }}
{{- $withMargin := div (mul 5 (add 128 (mul 64 $allowed))) 4 }}
{{- dict "request" (and $expected (add 128 (mul 64 $expected))) "limit" (max $withBuffers $withMargin) | toJson }}
{{- end }}

{{/* Takes (resources, "requests" or "limits"), and gives the bytes of memory; 0 if there is no such value. */}}
{{- define "ringway.memoryBytes" -}}
{{- $value := (get (first .) (last .) | default dict).memory | default 0 | include "ringway.string" }}
{{- include "ringway.quantity" (list (printf "resources.%s.memory" (last .)) $value) }}
{{- end }}

{{/* The node's `resources`, with each `auto` replaced. */}}
{{- define "ringway.resources" -}}
{{- $resources := .Values.resources | default dict | deepCopy }}
{{- $auto := include "ringway.memoryMi" . | fromJson }}
{{- $hasAutoRequest := eq (toString ($resources.requests).memory) "auto" }}
{{- $hasAutoLimit := eq (toString ($resources.limits).memory) "auto" }}

{{- if $hasAutoRequest }}{{ $_ := set $resources.requests "memory" (printf "%dMi" ($auto.request | default 64 | int)) }}{{ end }}
{{- if $hasAutoLimit }}{{ $_ := set $resources.limits "memory" (printf "%dMi" (int $auto.limit)) }}{{ end }}

{{- /* Kubernetes refuses a request above the limit. */}}
{{- $request := include "ringway.memoryBytes" (list $resources "requests") | float64 }}
{{- $limit := include "ringway.memoryBytes" (list $resources "limits") | float64 }}
{{- if and $limit (gt $request $limit) }}
  {{- if $hasAutoLimit }}
    {{- $_ := set $resources.limits "memory" $resources.requests.memory }}
  {{- else if $hasAutoRequest }}
    {{- $_ := set $resources.requests "memory" $resources.limits.memory }}
  {{- end }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/* Refuses a memory target that pods always or never exceed. */}}
{{- define "ringway.validateMemoryTarget" -}}
{{- $resources := include "ringway.resources" . | fromYaml }}
{{- $limit := include "ringway.memoryBytes" (list $resources "limits") | float64 }}
{{- $request := include "ringway.memoryBytes" (list $resources "requests") | float64 | default $limit }}
{{- $target := mulf $request .Values.autoscaling.memoryPercent 0.01 }}
{{- $problem := printf "autoscaling.memoryPercent of the memory request is %.0fMi" (divf $target 0x1p20) }}
{{- if le $target 0x1p26 }}
  {{- fail (printf "%s, which a node can exceed without any server. Raise resources.requests.memory, or with stdio routes set it to auto" $problem) }}
{{- else if and $limit (ge $target (mulf $limit 0.8)) }}
  {{- fail (printf "%s, but a node starts no servers beyond 80%% of its memory limit. Lower autoscaling.memoryPercent" $problem) }}
{{- end }}
{{- end }}
