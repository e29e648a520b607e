{{/* Parts that the nodes' pods share with the hooks' pods. */}}

{{- define "ringway.podSettings" -}}
enableServiceLinks: false
{{- $defaults := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532
      "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
securityContext: {{- include "ringway.override" (list $defaults .Values.podSecurityContext) | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ dict $key . | include "ringway.yaml" }}
{{- end }}
{{- end }}
{{- end }}

{{/* Pod affinity is meant for the nodes, and could leave no machine for a hook. */}}
{{- define "ringway.hookPodSettings" -}}
restartPolicy: Never
{{ include "ringway.podSettings" . }}
{{- with (.Values.affinity).nodeAffinity }}
affinity:
  nodeAffinity: {{- include "ringway.yaml" . | nindent 4 }}
{{- end }}
{{- end }}

{{/* The nodes' `affinity` and `topologySpreadConstraints`. */}}
{{- define "ringway.placement" -}}
{{- $affinity := .Values.affinity | default dict | deepCopy }}
{{- $constraints := .Values.topologySpreadConstraints | default list }}
{{- if not $constraints }}
  {{- $nodes := dict "matchLabels" (include "ringway.selector" . | fromYaml) }}
  {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
    {{- $constraints = append $constraints (dict "maxSkew" 1 "topologyKey" . "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $nodes) }}
  {{- end }}
  {{- /* The scheduler applies neither constraint to machines without a zone label. This term still separates the pods. */}}
  {{- $term := dict "weight" 1 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $nodes) }}
  {{- $anti := $affinity.podAntiAffinity | default dict }}
  {{- $key := "preferredDuringSchedulingIgnoredDuringExecution" }}
  {{- $_ := set $affinity "podAntiAffinity" (set $anti $key (append (get $anti $key | default list) $term)) }}
{{- end }}
{{- with $affinity }}
affinity: {{- include "ringway.yaml" . | nindent 2 }}
{{- end }}
topologySpreadConstraints: {{- include "ringway.yaml" $constraints | nindent 2 }}
{{- end }}

{{- define "ringway.securityContext" -}}
{{- $defaults := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
securityContext: {{- include "ringway.override" (list $defaults .Values.securityContext) | nindent 2 }}
{{- end }}

{{- define "ringway.hookContainerSettings" -}}
{{ include "ringway.securityContext" . }}
terminationMessagePolicy: FallbackToLogsOnError
resources:
  requests: { cpu: 10m, memory: 32Mi }
  limits: { cpu: 500m, memory: 128Mi }
{{- end }}

{{- define "ringway.image" -}}
{{- with .Values.image -}}
image: "{{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
{{- end }}

{{- define "ringway.adminToken" -}}
- name: RINGWAY_ADMIN_TOKEN
  valueFrom:
    secretKeyRef: { name: {{ include "ringway.secret" . | quote }}, key: admin.token }
{{- end }}

{{- define "ringway.defaultEnv" -}}
- { name: RINGWAY_LISTEN, value: "0.0.0.0:8080" }
{{- /* The kubelet and Prometheus connect here; the token protects everything but the probes. */}}
- { name: RINGWAY_ADMIN, value: "0.0.0.0:9400" }
{{ include "ringway.adminToken" . }}
- { name: RINGWAY_SECRET_FILE, value: /run/ringway/cluster.key }
- { name: RINGWAY_SEEDS, value: "{{ include "ringway.name" . }}-peers:7400" }
{{- /* A variable takes precedence over the file. */}}
{{- if not (regexMatch `(?m)^\s*["']?log_format["']?\s*=` (include "ringway.config" .)) }}
- { name: RINGWAY_LOG_FORMAT, value: json }
{{- end }}
- { name: RINGWAY_DRAIN_TIMEOUT, value: {{ (include "ringway.drain" . | fromJson).timeout | int }}s }
{{- include "ringway.zoneVariable" . }}
- { name: RINGWAY_CONFIG, value: /etc/ringway/node.toml }
- { name: STATE_DIRECTORY, value: /var/lib/ringway }
{{- /* Not in the file, which a rollback would change under running pods. */}}
{{- with include "ringway.edition" . }}
- { name: RINGWAY_EDITION, value: {{ quote . }} }
{{- end }}
{{- if (.Values.backup).url }}
- { name: RINGWAY_BACKUP, value: {{ include "ringway.backup" .Values.backup | quote }} }
{{- end }}
{{- end }}

{{- define "ringway.defaultMounts" -}}
- { name: secret, mountPath: /run/ringway, readOnly: true }
- { name: config, mountPath: /etc/ringway, readOnly: true }
- { name: state, mountPath: /var/lib/ringway }
- { name: tmp, mountPath: /tmp }
{{- /*
Package caches in the home of ringway-runtimes. Variables would override an image's own caches, and a sandbox hides
paths in state_dir. The mounts must not hide files that the user provides in /tmp.
*/}}
{{- $usesTmp := pick .Values "volumes" "volumeMounts" "initContainers" "sidecars" | toJson | contains `"name":"tmp"` }}
{{- range .Values.volumeMounts }}{{ $usesTmp = or $usesTmp (eq (clean .mountPath) "/tmp") }}{{ end }}
{{- if and (.Values.persistence).enabled (not $usesTmp) }}
{{- range list "npm" "cache" "local" }}
- { name: state, mountPath: /tmp/.{{ . }}, subPath: packages/{{ . }} }
{{- end }}
{{- end }}
{{- if (.Values.backup).url }}
- { name: ringway-backup, mountPath: /run/ringway-backup, readOnly: true }
{{- end }}
{{- if eq (include "ringway.zoneSource" .) "lookup" }}
- { name: ringway-zone, mountPath: /run/ringway-zone, readOnly: true }
{{- end }}
{{- end }}

{{/* Takes (key, defaults as YAML, additions). An addition replaces the default with the same value of the key. */}}
{{- define "ringway.extend" -}}
{{- $key := first . }}
{{- $additions := last . | default list }}
{{- $replaced := list }}
{{- range $additions }}{{ $replaced = append $replaced (get . $key) }}{{ end }}
{{- $kept := list }}
{{- range index . 1 | fromYamlArray }}
  {{- if not (has (get . $key) $replaced) }}{{ $kept = append $kept . }}{{ end }}
{{- end }}
{{- concat $kept $additions | include "ringway.yaml" }}
{{- end }}

{{/* The environment and the files of a node's container. */}}
{{- define "ringway.environment" -}}
env: {{- include "ringway.extend" (list "name" (include "ringway.defaultEnv" .) .Values.env) | nindent 2 }}
{{- with .Values.envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts: {{- include "ringway.extend" (list "mountPath" (include "ringway.defaultMounts" .) .Values.volumeMounts) | nindent 2 }}
{{- end }}

{{- define "ringway.defaultVolumes" -}}
- name: secret
  secret:
    secretName: {{ include "ringway.secret" . | quote }}
    defaultMode: 288 {{- /* 0440 */}}
    items: [{ key: cluster.key, path: cluster.key }]
- { name: tmp, emptyDir: {} }
{{- if (.Values.backup).url }}
- name: ringway-backup
  secret:
    secretName: {{ required "backup.url needs backup.existingSecret, a Secret with backup.key" .Values.backup.existingSecret | quote }}
    defaultMode: 288
{{- end }}
{{- if eq (include "ringway.zoneSource" .) "lookup" }}
{{ include "ringway.zoneVolumes" . }}
{{- end }}
{{- end }}

{{/* All volumes but `config` and `state`. */}}
{{- define "ringway.volumes" -}}
{{ include "ringway.extend" (list "name" (include "ringway.defaultVolumes" .) .Values.volumes) }}
{{- end }}
