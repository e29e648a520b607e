{{/* Not empty if the image is known to be older than 0.5.0. The tag of a derived image is not Ringway's version. */}}
{{- define "ringway.predatesEditions" -}}
{{- with .Values.image }}
  {{- if and (has (base .repository) (list "ringway" "ringway-runtimes")) (regexMatch `^v?0\.[1-4]\.\d` (toString .tag)) }}true{{ end }}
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

{{- if not $edition }}
  {{- $live := include "ringway.live" . | fromJson }}
  {{- with $live.statefulSet | default $live.configMap }}
    {{- $edition = dig "annotations" "ringway/edition" "" .metadata }}
  {{- else }}
    {{- if and (include "ringway.hasCluster" .) (not (include "ringway.predatesEditions" .)) }}{{ $edition = "2027" }}{{ end }}
  {{- end }}
{{- end }}

{{- if not (has $edition (list "" "2026")) }}
  {{- if include "ringway.predatesEditions" . }}
    {{- fail (printf "edition %s needs Ringway 0.5.0 or later, but image.tag is %s. To give up the edition's safe defaults, set edition=2026" $edition .Values.image.tag) }}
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
