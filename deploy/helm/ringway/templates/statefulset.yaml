{{- define "ringway.pod" -}}
{{- $drain := include "ringway.drain" . | fromJson }}
{{- $hasNativeSidecars := semverCompare ">=1.29-0" .Capabilities.KubeVersion.Version }}
{{- $initContainers := .Values.initContainers | default list }}
{{- if eq (include "ringway.zoneSource" .) "lookup" }}
  {{- $initContainers = prepend $initContainers (include "ringway.zoneContainer" . | fromYaml) }}
{{- end }}
{{- if $hasNativeSidecars }}
  {{- range .Values.sidecars }}{{ $initContainers = append $initContainers (merge (dict "restartPolicy" "Always") .) }}{{ end }}
{{- end }}
{{- /* A proxy that accepts connections for a dead pod hides its death. */}}
{{- $annotations := dict "traffic.sidecar.istio.io/excludeInboundPorts" "7400" "traffic.sidecar.istio.io/excludeOutboundPorts" "7400"
      "checksum/config" (include "ringway.restartChecksum" .) -}}
metadata:
  labels: {{- merge (include "ringway.labels" . | fromYaml) (.Values.podLabels | default dict) | include "ringway.stringMap" | nindent 4 }}
  annotations: {{- include "ringway.override" (list $annotations .Values.podAnnotations) | fromYaml | include "ringway.stringMap" | nindent 4 }}
spec:
  {{- include "ringway.podSettings" . | nindent 2 }}
  {{- $account := include "ringway.serviceAccount" . | default "default" | quote }}
  # Kubernetes fills each of these fields from the other, so a rollback must change or remove both.
  serviceAccountName: {{ $account }}
  serviceAccount: {{ $account }}
  automountServiceAccountToken: {{ (.Values.serviceAccount).automount | default false }}
  terminationGracePeriodSeconds: {{ int $drain.grace }}
  {{- include "ringway.placement" . | trim | nindent 2 }}
  {{- with $initContainers }}
  initContainers: {{- include "ringway.yaml" . | nindent 4 }}
  {{- end }}
  containers:
    - name: ringway
      {{- include "ringway.image" . | nindent 6 }}
      args: [node]
      {{- include "ringway.environment" . | nindent 6 }}
      ports:
        - { name: http, containerPort: 8080 }
        - { name: peer-tcp, containerPort: 7400 }
        - { name: peer-udp, containerPort: 7400, protocol: UDP }
        - { name: admin, containerPort: 9400 }
      readinessProbe:
        httpGet: { path: /readyz, port: admin }
        periodSeconds: 1
        # A short network outage must not empty the Service: a parked node keeps its client port open for 6 s.
        # A terminating pod leaves the Service at once.
        failureThreshold: 6
      livenessProbe:
        httpGet: { path: /livez, port: admin }
        periodSeconds: 10
        failureThreshold: 6
        # A hung node can't drain, so its restart does not wait for a long deadline.
        terminationGracePeriodSeconds: {{ min (add $drain.deadline 15) 75 }}
      lifecycle:
        preStop:
          {{- if $drain.wait }}
          # In an image without a shell this fails, and the node drains at the SIGTERM that follows.
          exec:
            command: [sh, -c, {{ .Files.Get "files/drain-in-turn" | toRawJson }}, drain-in-turn, "{{ int $drain.deadline }}", "{{ int $drain.wait }}"]
          {{- else }}
          exec: { command: [ringway, drain, --deadline, "{{ int $drain.deadline }}"] }
          {{- end }}
      resources: {{- include "ringway.resources" . | nindent 8 }}
      {{- include "ringway.securityContext" . | nindent 6 }}
    {{- if and .Values.sidecars (not $hasNativeSidecars) }}
    {{- include "ringway.yaml" .Values.sidecars | nindent 4 }}
    {{- end }}
  volumes:
    {{- include "ringway.volumes" . | nindent 4 }}
    - { name: config, configMap: { name: {{ include "ringway.configMap" . }} } }
    {{- if not (.Values.persistence).enabled }}
    - { name: state, emptyDir: {} }
    {{- end }}
{{- end }}

{{- define "ringway.statefulSet" -}}
{{- $name := include "ringway.name" . }}
{{- $pod := include "ringway.pod" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "ringway.labels" . | nindent 4 }}
  annotations:
    checksum/pod: {{ fromYaml $pod | toJson | sha256sum | quote }}
    {{- /* Chart 0.8.0 would give a release without this annotation unsafe defaults. */}}
    {{- if include "ringway.hasCluster" . }}
    ringway/edition: "2027.3"
    {{- end }}
spec:
  serviceName: {{ $name }}-peers
  {{- with include "ringway.replicas" . }}
  replicas: {{ . }}
  {{- end }}
  # Nodes find each other in any order; updates still replace one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "ringway.selector" . | nindent 6 }}
  template: {{- $pod | nindent 4 }}
  {{- if (.Values.persistence).enabled }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: { name: state }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size | default "10Gi" | quote }} }
  {{- end }}
{{- end }}

{{- include "ringway.statefulSet" . }}
