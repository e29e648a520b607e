{{/*
Ringway 0.8.0 is safe only with edition 2027.3. Later versions need that edition only to start on a volume of 0.8.0.
*/}}

{{/* Takes an image, and gives Ringway's MAJOR.MINOR. Empty if unknown: a derived image's tag is not that version. */}}
{{- define "ringway.imageVersion" -}}
{{- regexFind `^ringway(-runtimes)?:v?\d+\.\d+\.` (base .) | regexFind `\d+\.\d+` }}
{{- end }}

{{/* The version of the image that the values name. */}}
{{- define "ringway.version" -}}
{{- include "ringway.imageVersion" (print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion)) }}
{{- end }}

{{/* The edition that the pods get, or nothing. */}}
{{- define "ringway.edition" -}}
{{- $named := include "ringway.effectiveSetting" (list (include "ringway.config" .) .Values.env "edition") }}
{{- $live := include "ringway.live" . | fromJson }}
{{- $installed := $live.configMap | default $live.statefulSet }}
{{- $version := include "ringway.version" . }}

{{- /* A release keeps the edition for good, because a pod that was scaled in may return to its volume at any time. */}}
{{- if or .Values.edition $named (eq (dig "metadata" "annotations" "ringway/edition" "" $installed) "2027.3") -}}
  2027.3
{{- else if and (has $version (list "" "0.8")) (include "ringway.hasCluster" .) }}
  {{- /* The image may be 0.8.0. The edition must not hide data of earlier defaults, in a release or in a claim that is left. */}}
  {{- if $installed }}
    {{- if not (include "ringway.hasEarlierDefaults" $installed) }}2027.3{{ end }}
  {{- else if not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "state-%s-0" (include "ringway.name" .))) -}}
    2027.3
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes a live object. Not empty if a chart before 0.9.0 has installed it without edition 2027.3. */}}
{{- define "ringway.hasEarlierDefaults" -}}
{{- $isOlder := dig "metadata" "labels" "app.kubernetes.io/version" "0.0.0" . | semverCompare "<0.9.0-0" }}
{{- if and $isOlder (ne (dig "metadata" "annotations" "ringway/edition" "" .) "2027.3") }}true{{ end }}
{{- end }}

{{- define "ringway.validateEdition" -}}
{{- $step := "With chart and image 0.8.0, move all nodes to edition 2027.3, then upgrade. Nothing was changed. See docs/kubernetes.md#edition" }}
{{- $config := include "ringway.config" . }}
{{- range list .Values.edition (include "ringway.setting" (list . "edition")) (include "ringway.effectiveSetting" (list $config .Values.env "edition")) }}
  {{- if and . (ne (toString .) "2027.3") }}{{ fail (printf "edition %q was removed. %s" (toString .) $step) }}{{ end }}
{{- end }}

{{- $version := include "ringway.version" . }}
{{- $live := include "ringway.live" . | fromJson }}
{{- if regexMatch `^0\.[0-7]$` $version }}
  {{- fail (printf "image.tag %s is older than 0.8.0. %s" .Values.image.tag $step) }}
{{- end }}
{{- with $live.statefulSet }}
  {{- $image := (first .spec.template.spec.containers).image }}
  {{- if regexMatch `^0\.[0-7]$` (include "ringway.imageVersion" $image) }}
    {{- fail (printf "the release runs %s, which is older than 0.8.0. %s" $image $step) }}
  {{- end }}
{{- end }}

{{- if not (include "ringway.edition" .) }}
  {{- with $live.configMap | default $live.statefulSet }}
    {{- if include "ringway.hasEarlierDefaults" . }}
      {{- $edition := dig "metadata" "annotations" "ringway/edition" "2026" . }}
      {{- fail (printf "the release has the earlier defaults of edition %s. Nothing was changed. %s" $edition (include "ringway.editionChoice" $edition)) }}
    {{- end }}
  {{- end }}
  {{- if eq $version "0.8" }}
    {{- fail (printf `image.tag %s has unsafe defaults without the value edition: "2027.3". Before you set it on existing data, read docs/kubernetes.md#edition` .Values.image.tag) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes an earlier edition, and tells how to leave it. */}}
{{- define "ringway.editionChoice" -}}
To accept the new defaults, set the value
  edition: "2027.3"
To keep the data of stdio servers in its place, also change each route with a command in `config`:
{{- if eq . "2026" }}
  home = "shared"              # unless it sets home or HOME; "overlay" if it has auth and a sandbox or state = "caller"
{{- end }}
{{- if has . (list "2026" "2027") }}
  cwd = "/"                    # or your image's WORKDIR; unless it sets cwd{{ if eq . "2027" }} or state{{ end }}
  affinity_per_caller = false  # if it has auth, and a header, cookie or query as its affinity
  install = false              # if its data is in the cache of npx or uvx
  read_only_home = false       # likewise
{{- end }}
  if a path has ${caller:name}, rename the folders of callers whose names are encoded
See docs/kubernetes.md#edition
{{- end }}
