{{/* Checks that keep an install or an upgrade from losing the state of stdio servers. */}}

{{/* Takes (TOML, env). Not empty if a route has state, or saves its callers' homes. */}}
{{- define "ringway.hasState" -}}
{{- $toml := first . }}
{{- $auth := (fromToml $toml).auth }}
{{- range last . }}
  {{- if and (eq (toString .name) "RINGWAY_ROUTE") .value }}{{ $toml = print "route = " .value }}{{ end }}
  {{- if eq (toString .name) "RINGWAY_AUTH" }}{{ $auth = .valueFrom | default .value }}{{ end }}
{{- end }}
{{- $settings := fromToml $toml | toJson | fromJson }}
{{- if kindIs "slice" $settings.route }}
  {{- range $settings.route }}
    {{- if kindIs "map" . }}
      {{- $hasAuth := ne (.auth | default $auth | default "none" | toString) "none" }}
      {{- $savesHomes := and .command $hasAuth (not (hasKey . "state")) (eq (.home | default "private") "private") }}
      {{- if or .state .save_state $savesHomes }}true{{ end }}
    {{- end }}
  {{- end }}
{{- else if regexMatch `(?m)^[^#\n]*\b(save_)?state["']?\s*=\s*[t"'{]` $toml }}true
{{- end }}
{{- end }}

{{/* Takes (a StatefulSet's spec, a directory), and gives the directory's place on a volume that outlives a pod. */}}
{{- define "ringway.lastingVolume" -}}
{{- $spec := first . }}
{{- $directory := last . }}
{{- $node := first $spec.template.spec.containers }}
{{- $mount := dict "mountPath" "" "name" "" }}
{{- range $node.volumeMounts }}
  {{- if and (hasPrefix (print (clean .mountPath) "/") (print $directory "/")) (gt (len .mountPath) (len $mount.mountPath)) }}
    {{- $mount = . }}
  {{- end }}
{{- end }}
{{- $source := and $spec.volumeClaimTemplates (eq $mount.name "state") | empty | ternary "" "claim" }}
{{- range $spec.template.spec.volumes }}
  {{- if and (eq .name $mount.name) (not (hasKey . "emptyDir")) (not (hasKey . "ephemeral")) }}
    {{- $source = coalesce (.persistentVolumeClaim).claimName (.hostPath).path (.nfs).path .name }}
  {{- end }}
{{- end }}
{{- and $source (list $source $mount.subPath $mount.subPathExpr $directory | compact | join ":") }}
{{- end }}

{{/*
Takes (TOML, StatefulSet), and gives JSON:
- `hasState`: a route has state.
- `volume`: the state's place on a volume that outlives a pod; empty if there is none.
- `hasBackup`: the nodes write a backup that outlives the pods.
- `cluster`: the cluster's name, to which stored states belong.
*/}}
{{- define "ringway.storage" -}}
{{- $toml := first . }}
{{- $spec := (last .).spec }}
{{- $node := first $spec.template.spec.containers }}
{{- $directory := "" }}
{{- range $node.env }}{{ if eq (toString .name) "STATE_DIRECTORY" }}{{ $directory = .value }}{{ end }}{{ end }}
{{- $directory = include "ringway.effectiveSetting" (list $toml $node.env "state_dir") | default $directory | toString | clean }}

{{- $volume := include "ringway.lastingVolume" (list $spec $directory) }}

{{- $backup := (fromToml $toml).backup }}
{{- range $node.env }}
  {{- if eq (toString .name) "RINGWAY_BACKUP" }}{{ $backup = .valueFrom | default (print "backup = " .value | fromToml).backup }}{{ end }}
{{- end }}
{{- $hasBackup := and (kindIs "map" $backup) (not $backup.read_only) }}
{{- $url := and $hasBackup $backup.url | default "" | toString | trimPrefix "file://" }}
{{- if and (hasPrefix "/" $url) (not (include "ringway.lastingVolume" (list $spec (clean $url)))) }}{{ $hasBackup = false }}{{ end }}
{{- dict "hasState" (include "ringway.hasState" (list $toml $node.env)) "volume" $volume
      "hasBackup" $hasBackup
      "cluster" (include "ringway.effectiveSetting" (list $toml $node.env "cluster") | default "ringway" | lower) | toJson }}
{{- end }}

{{/* `ringway.storage` after this upgrade. */}}
{{- define "ringway.newStorage" -}}
{{ include "ringway.storage" (list (include "ringway.config" .) (include "ringway.statefulSet" . | fromYaml)) }}
{{- end }}

{{- define "ringway.refuseLoss" -}}
{{- fail (printf "%s. Nothing was changed. To upgrade anyway and risk the state, set check.state=false" .) }}
{{- end }}

{{/*
Takes (context, live StatefulSet, new StatefulSet, whether a new pod finds its predecessor's files).

Kubernetes stops all surplus pods at once. If the pod changes, it stops the last of the others too, whatever the pods
before it are doing. The disruption budget applies to neither.
*/}}
{{- define "ringway.validateRollout" -}}
{{- $root := first . }}
{{- $live := index . 1 }}
{{- $new := index . 2 }}
{{- $keepsFiles := last . }}
{{- $replicas := dig "replicas" $live.spec.replicas $new.spec | int }}
{{- if $root.Values.autoscaling.enabled }}{{ $replicas = min $replicas $root.Values.autoscaling.max }}{{ end }}
{{- $replaces := ne (dig "annotations" "checksum/pod" "" $live.metadata) (get $new.metadata.annotations "checksum/pod") }}
{{- $reduces := lt $replicas (int $live.spec.replicas) }}

{{- if or $replaces $reduces }}
  {{- $hasRunningPod := false }}
  {{- $firstReady := $replicas }}
  {{- range (lookup "v1" "Pod" $root.Release.Namespace "").items }}
    {{- $ordinal := trimPrefix (print $live.metadata.name "-") .metadata.name }}
    {{- if and (regexMatch `^\d+$` $ordinal) (eq .status.phase "Running") }}
      {{- $hasRunningPod = true }}
      {{- /* An earlier change may still be in progress. */}}
      {{- $reduces = or $reduces (ge (int $ordinal) $replicas) }}
      {{- $replaces = or $replaces (ne (dig "labels" "controller-revision-hash" "" .metadata) (get $live.status "updateRevision")) }}
      {{- if not .metadata.deletionTimestamp }}
        {{- range .status.conditions }}
          {{- if and (eq .type "Ready") (eq .status "True") }}{{ $firstReady = min $firstReady $ordinal }}{{ end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}

  {{- $untouched := $replaces | ternary (sub $replicas 1) $replicas }}
  {{- if and $hasRunningPod $replaces $reduces (gt $replicas 0) }}
    {{- include "ringway.refuseLoss" "pods with state would be removed and replaced at the same time. Change the pods and lower their number in separate upgrades, and let the first one finish" }}
  {{- else if and $hasRunningPod (not $keepsFiles) (ge $firstReady $untouched) }}
    {{- include "ringway.refuseLoss" "no ready pod would be left to take the state, and no volume keeps it. Set replicas to 2 or more, and wait until the pods are ready" }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "ringway.validateState" -}}
{{- $after := include "ringway.newStorage" . | fromJson }}
{{- if and $after.hasState (not (or $after.volume $after.hasBackup .Values.acceptEphemeralState)) }}
  {{- fail "a route has state or users' homes, which would be lost whenever all pods stop. Set persistence.enabled=true and keep state_dir on that volume, or set backup.url. To accept the risk, set acceptEphemeralState=true" }}
{{- end }}

{{- $live := include "ringway.live" . | fromJson }}
{{- if and $live.statefulSet (dig "state" true (.Values.check | default dict)) }}
  {{- $before := include "ringway.storage" (list (dig "data" "node.toml" "" $live.configMap) $live.statefulSet) | fromJson }}
  {{- $new := include "ringway.statefulSet" . | fromYaml }}
  {{- if $before.hasState }}
    {{- if ne $live.statefulSet.metadata.name $new.metadata.name }}
      {{- include "ringway.refuseLoss" (printf "the StatefulSet %s would start without the state of %s. Keep nameOverride and fullnameOverride as they were" $new.metadata.name $live.statefulSet.metadata.name) }}
    {{- else if ne $before.cluster $after.cluster }}
      {{- include "ringway.refuseLoss" "nodes with another cluster name would start without the state. Keep the setting cluster as it was" }}
    {{- end }}
    {{- include "ringway.validateRollout" (list . $live.statefulSet $new (and $before.volume (eq $before.volume $after.volume))) }}
  {{- end }}
{{- end }}
{{- end }}
