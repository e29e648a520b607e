{{/*
`helm upgrade --reuse-values` does not add the defaults of a newer chart, so a release may still have only the values of
the chart that first installed it. Templates therefore tolerate the absence of later values.
*/}}

{{- define "ringway.name" -}}
{{- $chart := .Values.nameOverride | default .Chart.Name }}
{{- $name := eq .Release.Name $chart | ternary $chart (printf "%s-%s" .Release.Name $chart) }}
{{- .Values.fullnameOverride | default $name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{/*
Chart 0.8.0 gives its ConfigMap the StatefulSet's name. Its pods must keep that file: they would reload one without an
edition, and fall to unsafe defaults.
*/}}
{{- define "ringway.configMap" -}}
{{ include "ringway.name" . }}-node-toml
{{- end }}

{{- define "ringway.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "ringway.labels" -}}
{{ include "ringway.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{/* Labels of hook pods, which must not match the nodes' selector. A mesh's proxy would keep such a pod running. */}}
{{- define "ringway.hookLabels" -}}
app.kubernetes.io/name: ringway-hook
app.kubernetes.io/instance: {{ .Release.Name | quote }}
sidecar.istio.io/inject: "false"
{{- end }}

{{- define "ringway.secret" -}}
{{ .Values.secret.existing | default (include "ringway.name" .) }}
{{- end }}

{{- define "ringway.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (.create | default false | ternary (include "ringway.name" $) "") }}{{ end }}
{{- end }}

{{- define "ringway.curlImage" -}}
{{ .Values.curlImage | default "docker.io/curlimages/curl:8.16.0" }}
{{- end }}

{{/* Empty under `helm template` and Argo CD. With a cluster, even an empty list has a kind. */}}
{{- define "ringway.hasCluster" -}}
{{ if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* Takes (defaults, overrides), and gives YAML. An override of null removes the key. */}}
{{- define "ringway.override" -}}
{{- $result := first . }}
{{- range $key, $value := last . }}
  {{- if kindIs "invalid" $value }}{{ $_ := unset $result $key }}{{ else }}{{ $_ := set $result $key $value }}{{ end }}
{{- end }}
{{- include "ringway.yaml" $result }}
{{- end }}

{{/*
`--set` and unquoted YAML give booleans and numbers where Kubernetes needs strings. Takes a map, and converts these
fields in place, at any depth.
*/}}
{{- define "ringway.stringify" -}}
{{- $parent := . }}
{{- range $key, $value := . }}
  {{- if kindIs "map" $value }}
    {{- if has $key (list "annotations" "labels" "matchLabels" "nodeSelector") }}
      {{- range $name, $item := $value }}
        {{- if not (kindIs "invalid" $item) }}{{ $_ := set $value $name (include "ringway.string" $item) }}{{ end }}
      {{- end }}
    {{- else }}
      {{- include "ringway.stringify" $value }}
    {{- end }}
  {{- else if kindIs "slice" $value }}
    {{- if has $key (list "args" "command" "values") }}
      {{- $items := list }}
      {{- range $value }}{{ $items = append $items (include "ringway.string" .) }}{{ end }}
      {{- $_ := set $parent $key $items }}
    {{- else }}
      {{- range $value }}{{ if kindIs "map" . }}{{ include "ringway.stringify" . }}{{ end }}{{ end }}
    {{- end }}
  {{- else if and (eq $key "value") (not (kindIs "invalid" $value)) }}
    {{- $_ := set $parent $key (include "ringway.string" $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* `toString` would write a million as 1e+06. */}}
{{- define "ringway.string" -}}
{{ if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}

{{/* Takes (name of the value, quantity), and gives the number. */}}
{{- define "ringway.quantity" -}}
{{- $unit := regexFind `[a-zA-Z]*$` (last .) }}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
      "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- if not (hasKey $factors $unit) }}
  {{- fail (printf "%s is %s, not a quantity such as 512Mi or 2G" (first .) (last .)) }}
{{- end }}
{{- mulf (trimSuffix $unit (last .)) (get $factors $unit) }}
{{- end }}

{{/* `toYaml` for a part of a pod, with strings where Kubernetes needs them. */}}
{{- define "ringway.yaml" -}}
{{ include "ringway.stringify" (dict "part" .) }}{{ toYaml . }}
{{- end }}

{{/* `toYaml` for labels or annotations. */}}
{{- define "ringway.stringMap" -}}
{{ include "ringway.stringify" (dict "labels" .) }}{{ toYaml . }}
{{- end }}
