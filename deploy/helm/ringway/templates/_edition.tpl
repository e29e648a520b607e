{{/* The last edition of an image that is known to be old. The tag of a derived image is not Ringway's version. */}}
{{- define "ringway.editionLimit" -}}
{{- with .Values.image }}
  {{- if has (base .repository) (list "ringway" "ringway-runtimes") }}
    {{- if regexMatch `^v?0\.[1-4]\.\d` (toString .tag) }}2026{{ end }}
    {{- if regexMatch `^v?0\.5\.\d` (toString .tag) }}2027{{ end }}
    {{- if regexMatch `^v?0\.6\.\d` (toString .tag) }}2027.1{{ end }}
    {{- if regexMatch `^v?0\.7\.\d` (toString .tag) }}2027.2{{ end }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
The nodes' edition; nothing for 2026, which needs no setting and so suits older images.

Unless the values name one, it comes from an annotation in the cluster, which
--reset-values leaves alone and a rollback restores. A render without a cluster can't tell whether the installation is
new, and so adds no edition.
*/}}
{{- define "ringway.edition" -}}
{{- $edition := .Values.edition | default "" | toString }}
{{- with include "ringway.effectiveSetting" (list (include "ringway.config" .) .Values.env "edition") }}
  {{- if and $edition (ne $edition .) }}
    {{- fail (printf "the value edition is %s, but config or env has the edition %s. Set it in one place only" $edition .) }}
  {{- end }}
  {{- $edition = . }}
{{- end }}

{{- $limit := include "ringway.editionLimit" . }}
{{- if not $edition }}
  {{- $live := include "ringway.live" . | fromJson }}
  {{- with $live.statefulSet | default $live.configMap }}
    {{- $edition = dig "annotations" "ringway/edition" "" .metadata }}
  {{- else }}
    {{- if include "ringway.hasCluster" . }}{{ $edition = $limit | default "2027.3" }}{{ end }}
  {{- end }}
{{- end }}

{{- if not (has $edition (list "" "2026")) }}
  {{- if and $limit (gt $edition $limit) }}
    {{- $needed := get (dict "2027" "0.5.0" "2027.1" "0.6.0" "2027.2" "0.7.0") $edition | default "0.8.0" }}
    {{- fail (printf "edition %s needs Ringway %s or later, but image.tag is %s. To give up the edition's safe defaults, set edition=%s" $edition $needed .Values.image.tag $limit) }}
  {{- end }}
  {{- $edition }}
{{- end }}
{{- end }}

{{/* The text of node.toml. */}}
{{- define "ringway.configFile" -}}
{{- $edition := include "ringway.edition" . }}
{{- if and $edition (not (include "ringway.setting" (list . "edition"))) }}{{ printf "edition = %q\n" $edition }}{{ end }}
{{- include "ringway.config" . }}
{{- end }}
