{{/* What is in the cluster before this upgrade. */}}

{{/*
The `statefulSet` and `configMap` as JSON, also if this upgrade renames them. Both are empty in a new installation, and
without a cluster.
*/}}
{{- define "ringway.live" -}}
{{- $name := include "ringway.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $config := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- if and .Release.IsUpgrade (not $set) (not $config) }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $release := dig "annotations" "meta.helm.sh/release-name" "" .metadata }}
    {{- if and (eq $release $.Release.Name) (eq (first .spec.template.spec.containers).name "ringway") }}
      {{- $set = . }}
      {{- $config = lookup "v1" "ConfigMap" $.Release.Namespace .metadata.name }}
    {{- end }}
  {{- end }}
{{- end }}
{{- dict "statefulSet" $set "configMap" $config | toJson }}
{{- end }}

{{/*
The StatefulSet's `replicas`, or nothing to omit the field. Kubernetes scales to 1 when the field disappears from the
manifest, so under an autoscaler it repeats the live count. Charts before 0.5.0 omitted the field. Their autoscalers
continue without it, or else a rollback would make it disappear.
*/}}
{{- define "ringway.replicas" -}}
{{- if not .Values.autoscaling.enabled }}
  {{- .Values.replicas }}
{{- else if include "ringway.hasCluster" . }}
  {{- $autoscaler := lookup "autoscaling/v2" "HorizontalPodAutoscaler" .Release.Namespace (include "ringway.name" .) }}
  {{- $set := (include "ringway.live" . | fromJson).statefulSet }}
  {{- if not (and $autoscaler $set) }}
    {{- coalesce ($set.spec).replicas ($autoscaler.status).desiredReplicas .Values.autoscaling.min }}
  {{- else if dig "annotations" "ringway/replicas" "" $autoscaler.metadata }}
    {{- $set.spec.replicas }}
  {{- end }}
{{- end }}
{{- end }}
