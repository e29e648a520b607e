apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ringway.name" . }}
  labels: {{- include "ringway.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "ringway.selector" . | nindent 6 }}
{{- if .Values.autoscaling.enabled }}
{{- if gt (int .Values.autoscaling.min) (int .Values.autoscaling.max) }}
  {{- fail (printf "autoscaling.min (%v) is above autoscaling.max (%v)" .Values.autoscaling.min .Values.autoscaling.max) }}
{{- end }}
---
# A pod that it takes away drains first, as at any other end.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ include "ringway.name" . }}
  labels: {{- include "ringway.labels" . | nindent 4 }}
  {{- if include "ringway.replicas" . }}
  annotations: { ringway/replicas: rendered }
  {{- end }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: StatefulSet, name: {{ include "ringway.name" . }} }
  minReplicas: {{ .Values.autoscaling.min }}
  maxReplicas: {{ .Values.autoscaling.max }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: {{ .Values.autoscaling.cpuPercent }} }
    {{- with .Values.autoscaling.memoryPercent }}
    {{- include "ringway.validateMemoryTarget" $ }}
    - type: ContainerResource
      containerResource:
        name: memory
        container: ringway
        target: { type: Utilization, averageUtilization: {{ . }} }
    {{- end }}
  behavior:
    scaleDown:
      policies: [{ type: Pods, value: 1, periodSeconds: 60 }]
{{- end }}
