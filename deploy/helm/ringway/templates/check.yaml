{{- include "ringway.validateEdition" . }}
{{- include "ringway.validate" . }}
{{- include "ringway.validateState" . }}

{{- define "ringway.checkPod" -}}
metadata:
  labels:
    {{- include "ringway.hookLabels" . | nindent 4 }}
    app.kubernetes.io/component: check
  annotations:
    linkerd.io/inject: disabled
    # The ConfigMap still has the running configuration.
    ringway/config: {{ include "ringway.config" . | toRawJson }}
spec:
  {{- include "ringway.hookPodSettings" . | nindent 2 }}
  automountServiceAccountToken: {{ (.Values.serviceAccount).automount | default false }}
  {{- with include "ringway.serviceAccount" . }}
  {{- /* The chart's own account may not exist before this upgrade. */}}
  {{- if or (not $.Values.serviceAccount.create) (lookup "v1" "ServiceAccount" $.Release.Namespace .) }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- end }}
  {{- with .Values.initContainers }}
  initContainers: {{- include "ringway.yaml" . | nindent 4 }}
  {{- end }}
  containers:
    {{- if dig "config" true (.Values.check | default dict) }}
    - name: config
      {{- include "ringway.image" . | nindent 6 }}
      args: [check, /etc/ringway/node.toml]
      {{- include "ringway.environment" . | nindent 6 }}
      {{- include "ringway.hookContainerSettings" . | nindent 6 }}
    {{- /* A sidecar never exits. Its stand-in shows whether Kubernetes accepts its settings and finds what they name. */}}
    {{- range $index, $sidecar := .Values.sidecars }}
    {{- $settings := omit (include "ringway.hookContainerSettings" $ | fromYaml) "securityContext" }}
    - name: sidecar-{{ $index }}
      {{- include "ringway.image" $ | nindent 6 }}
      args: [--version]
      {{- $env := list }}
      {{- range .env }}{{ if or (.valueFrom).secretKeyRef (.valueFrom).configMapKeyRef }}{{ $env = append $env . }}{{ end }}{{ end }}
      {{- merge $settings (pick . "securityContext" "envFrom" "volumeMounts") (dict "env" $env) | include "ringway.yaml" | nindent 6 }}
    {{- end }}
    {{- end }}
    {{- if (.Values.check).connect }}
    - name: connect
      image: {{ include "ringway.curlImage" . | quote }}
      # Any response counts. Certificates are the node's concern, and no credentials are sent.
      command:
        - sh
        - -ec
        - for url; do curl --silent --show-error --insecure --globoff --max-time 10 --request OPTIONS --output /dev/null "$url"; done
        - connect
        {{- range include "ringway.upstreams" . | fromJsonArray }}
        - {{ pick (urlParse .) "scheme" "host" | urlJoin | quote }}
        {{- end }}
      {{- include "ringway.hookContainerSettings" . | nindent 6 }}
    {{- end }}
  volumes:
    {{- include "ringway.volumes" . | nindent 4 }}
    - { name: state, emptyDir: {} }
    - name: config
      downwardAPI:
        items: [{ path: node.toml, fieldRef: { fieldPath: "metadata.annotations['ringway/config']" } }]
{{- end }}

{{/* The nodes' limits that this upgrade raises, as JSON. A LimitRange or a quota may admit no such pod. */}}
{{- define "ringway.raisedLimits" -}}
{{- $raised := dict }}
{{- with (include "ringway.live" . | fromJson).statefulSet.spec }}
  {{- $live := first .template.spec.containers }}
  {{- $new := first (include "ringway.pod" $ | fromYaml).spec.containers }}
  {{- range $name, $limit := pick ($new.resources.limits | default dict) "cpu" "memory" }}
    {{- $value := print "resources.limits." $name }}
    {{- $before := include "ringway.quantity" (list $value (dig "resources" "limits" $name "0" $live)) }}
    {{- $after := include "ringway.quantity" (list $value (include "ringway.string" ($limit | default 0))) }}
    {{- if gt (float64 $after) (float64 $before) }}{{ $_ := set $raised $name $limit }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $raised }}
{{- end }}

{{/* Takes (root, pod), and makes the pod probe changed commands. A server may need a sidecar, which this pod lacks. */}}
{{- define "ringway.addProbes" -}}
{{- $root := first . }}
{{- $pod := last . }}
{{- $previous := dig "data" "node.toml" "" (include "ringway.live" $root | fromJson).configMap }}
{{- $hasCommands := (include "ringway.memoryMi" $root | fromJson).request }}
{{- if and $previous $hasCommands (ne $previous (include "ringway.config" $root)) (not $root.Values.sidecars) }}
  {{- $_ := set $pod.metadata.annotations "ringway/previous" $previous }}
  {{- $files := (last $pod.spec.volumes).downwardAPI }}
  {{- $file := dict "path" "previous.toml" "fieldRef" (dict "fieldPath" "metadata.annotations['ringway/previous']") }}
  {{- $_ := set $files "items" (append $files.items $file) }}
  {{- $check := first $pod.spec.containers }}
  {{- $_ := set $check "env" (append $check.env (dict "name" "RINGWAY_PREVIOUS_CONFIG" "value" "/etc/ringway/previous.toml")) }}

  {{- /* The namespace admits the nodes' limits. One server runs at a time. */}}
  {{- $resources := include "ringway.resources" $root | fromYaml }}
  {{- $limits := pick ($resources.limits | default dict) "cpu" "memory" }}
  {{- if gt (include "ringway.memoryBytes" (list $resources "limits") | float64) 1073741824.0 }}{{ $_ := set $limits "memory" "1Gi" }}{{ end }}
  {{- $_ := set $check.resources "limits" $limits }}
{{- end }}
{{- end }}

{{- $pods := dict }}
{{- if or (dig "config" true (.Values.check | default dict)) (.Values.check).connect }}
  {{- $pod := include "ringway.checkPod" . }}
  {{- $upgrade := fromYaml $pod }}
  {{- $check := first $upgrade.spec.containers }}
  {{- if and (eq $check.name "config") (dig "programs" true (.Values.check | default dict)) }}
    {{- $_ := set $check "env" (append $check.env (dict "name" "RINGWAY_REQUIRE_PROGRAMS" "value" "true")) }}
    {{- include "ringway.addProbes" (list . $upgrade) }}
  {{- end }}
  {{- if and (eq $check.name "config") (not (include "ringway.hasCluster" .)) (not (include "ringway.edition" .)) }}
    {{- /* Without a lookup, only the ConfigMap of chart 0.8.0 shows that data may lie where earlier defaults have put it. */}}
    {{- $earlier := dict "configMapKeyRef" (dict "name" (include "ringway.name" .) "key" "node.toml" "optional" true) }}
    {{- $_ := set $check "env" (append $check.env (dict "name" "RINGWAY_EARLIER_CONFIG" "valueFrom" $earlier)) }}
  {{- end }}
  {{- if and (dig "config" true (.Values.check | default dict)) (include "ringway.hasCluster" .) }}
    {{- $_ := mergeOverwrite $check.resources.limits (include "ringway.raisedLimits" . | fromJson) }}

    {{- /* By the time of a rollback, the chart's own account may be gone. An upstream that is down must not block it. */}}
    {{- $pod = fromYaml $pod }}
    {{- if (.Values.serviceAccount).create }}{{ $_ := unset $pod.spec "serviceAccountName" }}{{ end }}
    {{- if (.Values.check).connect }}{{ $_ := set $pod.spec "containers" (initial $pod.spec.containers) }}{{ end }}
    {{- $_ := set $pods "pre-rollback" (toYaml $pod) }}
  {{- end }}
  {{- $_ := set $pods "pre-upgrade" (toYaml $upgrade) }}
{{- end }}
{{- range $hook, $pod := $pods }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job can't be changed, so `kubectl apply` needs a new name for a new pod.
  name: {{ include "ringway.name" $ }}-check-{{ sha256sum $pod | trunc 6 }}
  labels: {{- include "ringway.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends a pod whose image or volumes are missing, within Helm's default timeout.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template: {{- $pod | nindent 4 }}
{{- end }}
