{{/*
Checks against the cluster, while an upgrade is rendered. Only changed upstreams count, so that a server that is down
does not block other changes.
*/}}

{{/* The name of the Service in this namespace that a URL refers to, if any. Takes (context, URL). */}}
{{- define "ringway.serviceOf" -}}
{{- $host := (urlParse (last .)).hostname }}
{{- $pattern := printf `^[a-z][-a-z0-9]*(\.%s(\.svc(\..*)?)?)?$` (first .).Release.Namespace }}
{{- if regexMatch $pattern $host }}{{ splitList "." $host | first }}{{ end }}
{{- end }}

{{- define "ringway.refuse" -}}
{{- fail (printf "%s. Nothing was changed. To upgrade anyway, set check.upstreams=false" .) }}
{{- end }}

{{- define "ringway.validateServers" -}}
{{- $selector := include "ringway.serversSelector" . | fromYaml }}
{{- $port := .Values.servers.port | default 3001 | toString }}
{{- $live := (lookup "v1" "Service" .Release.Namespace (printf "%s-servers" (include "ringway.name" .))).spec }}
{{- if not (and $live (deepEqual $live.selector $selector) (eq (toString (first $live.ports).port) $port)) }}
  {{- $found := false }}
  {{- $ports := list }}
  {{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
    {{- $labels := .metadata.labels | default dict }}
    {{- if deepEqual $labels (mergeOverwrite (deepCopy $labels) $selector) }}
      {{- $found = true }}
      {{- range concat .spec.containers (.spec.initContainers | default list) }}
        {{- range .ports }}{{ $ports = append $ports (toString .containerPort) }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if not $found }}
    {{- include "ringway.refuse" (printf "servers.selector %s matches no pod in namespace %s" (toJson $selector) .Release.Namespace) }}
  {{- else if and $ports (not (has $port $ports)) }}
    {{- include "ringway.refuse" (printf "servers.port is %s, but the pods declare %s" $port (uniq $ports | join ", ")) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (context, URL). */}}
{{- define "ringway.validateUpstream" -}}
{{- $root := first . }}
{{- $url := urlParse (last .) }}
{{- $name := include "ringway.serviceOf" . }}
{{- $isOwn := and (include "ringway.serversUrl" $root) (eq $name (printf "%s-servers" (include "ringway.name" $root))) }}
{{- if and $name (not $isOwn) }}
  {{- $service := (lookup "v1" "Service" $root.Release.Namespace $name).spec }}
  {{- if not $service }}
    {{- include "ringway.refuse" (printf "upstream %s: namespace %s has no Service %s" $url.host $root.Release.Namespace $name) }}
  {{- end }}
  {{- $port := regexFind `:\d+$` $url.host | trimPrefix ":" | default (eq $url.scheme "https" | ternary "443" "80") }}
  {{- $ports := list }}
  {{- range $service.ports }}
    {{- /* A headless Service maps no ports. */}}
    {{- $ports = append $ports (eq (toString $service.clusterIP) "None" | ternary .targetPort .port | toString) }}
  {{- end }}
  {{- /* A named target port can't be compared. */}}
  {{- if and (regexMatch `^[0-9,]+$` (join "," $ports)) (not (has $port $ports)) }}
    {{- include "ringway.refuse" (printf "upstream %s: Service %s is reached at port %s" $url.host $name (join ", " $ports)) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes a StatefulSet's spec, and gives the fields that Kubernetes can't change as JSON, by the values that set them. */}}
{{- define "ringway.immutable" -}}
{{- $fields := dict "nameOverride" .selector.matchLabels "persistence.enabled" false }}
{{- range .volumeClaimTemplates }}
  {{- $_ := set $fields "persistence.enabled" true }}
  {{- $_ := set $fields "persistence.size" (include "ringway.quantity" (list "persistence.size" .spec.resources.requests.storage)) }}
  {{- $_ := set $fields "persistence.storageClass" .spec.storageClassName }}
{{- end }}
{{- toJson $fields }}
{{- end }}

{{/* Takes (context, live spec). Kubernetes would refuse only after Helm has changed the ConfigMap and the Services. */}}
{{- define "ringway.validateImmutable" -}}
{{- $live := include "ringway.immutable" (last .) | fromJson }}
{{- range $value, $new := include "ringway.immutable" (include "ringway.statefulSet" (first .) | fromYaml).spec | fromJson }}
  {{- if not (deepEqual $new (get $live $value)) }}
    {{- $section := eq $value "persistence.enabled" | ternary "docs/kubernetes.md#add-volumes-to-a-running-cluster" "docs/kubernetes.md#values-that-cant-change" }}
    {{- fail (printf "Kubernetes can't change %s of an existing StatefulSet. Nothing was changed. See %s" $value $section) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (context, live spec). A StatefulSet whose service account is missing creates no pods. */}}
{{- define "ringway.validateAccount" -}}
{{- $root := first . }}
{{- $name := include "ringway.serviceAccount" $root }}
{{- if and $name (not $root.Values.serviceAccount.create) }}
  {{- with (lookup "v1" "ServiceAccount" $root.Release.Namespace $name).metadata }}
    {{- $labels := pick (.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
    {{- $annotations := .annotations | default dict }}
    {{- $isOwn := and (deepEqual $labels (last $).selector.matchLabels) (hasKey $annotations "meta.helm.sh/release-name") }}
    {{- if and $isOwn (ne (get $annotations "helm.sh/resource-policy") "keep") }}
      {{- fail (printf "this upgrade would delete the ServiceAccount %s, which serviceAccount.name still names. Keep serviceAccount.create, or annotate the account with helm.sh/resource-policy=keep" $name) }}
    {{- end }}
  {{- else }}
    {{- /* A parent chart may create the account in this upgrade. */}}
    {{- if $root.Chart.IsRoot }}
      {{- fail (printf "namespace %s has no ServiceAccount %s. Create it, or set serviceAccount.create=true" $root.Release.Namespace $name) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "ringway.validate" -}}
{{- $name := include "ringway.name" . }}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec }}
  {{- include "ringway.validateImmutable" (list $ .) }}
  {{- include "ringway.validateAccount" (list $ .) }}
  {{- if dig "upstreams" true ($.Values.check | default dict) }}
    {{- if include "ringway.serversUrl" $ }}{{ include "ringway.validateServers" $ }}{{ end }}
    {{- $live := (include "ringway.live" $ | fromJson).configMap.data | toRawJson }}
    {{- range include "ringway.upstreams" $ | fromJsonArray }}
      {{- if not (regexMatch (printf `%s[\\"', ]` (regexQuoteMeta .)) $live) }}{{ include "ringway.validateUpstream" (list $ .) }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
