{{/* What is in the cluster before this upgrade. */}}

{{/*
The `statefulSet` and `configMap` as JSON, also if this upgrade renames them. Both are empty in a new installation, and
without a cluster.
*/}}
{{- define "ringway.live" -}}
{{- $name := include "ringway.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $config := include "ringway.liveConfigMap" (list . $name) | fromJson }}
{{- if and .Release.IsUpgrade (not $set) (not $config) }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $release := dig "annotations" "meta.helm.sh/release-name" "" .metadata }}
    {{- if and (eq $release $.Release.Name) (eq (first .spec.template.spec.containers).name "ringway") }}
      {{- $set = . }}
      {{- $config = include "ringway.liveConfigMap" (list $ .metadata.name) | fromJson }}
    {{- end }}
  {{- end }}
{{- end }}
{{- dict "statefulSet" $set "configMap" $config | toJson }}
{{- end }}

{{/* Takes (context, a StatefulSet's name), and gives the ConfigMap of this chart or of chart 0.8.0 as JSON. */}}
{{- define "ringway.liveConfigMap" -}}
{{- $namespace := (first .).Release.Namespace }}
{{- or (lookup "v1" "ConfigMap" $namespace (print (last .) "-node-toml")) (lookup "v1" "ConfigMap" $namespace (last .)) | toJson }}
{{- end }}

{{/*
The StatefulSet's `replicas`, or nothing to omit the field. Kubernetes scales to 1 when the field disappears from the
manifest, so under an autoscaler it repeats the live count. A release whose autoscaler already runs without the field
continues without it, or else a rollback would make it disappear.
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
