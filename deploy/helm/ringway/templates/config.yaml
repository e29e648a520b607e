apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringway.configMap" . }}
  labels: {{- include "ringway.labels" . | nindent 4 }}
  {{- with include "ringway.edition" . }}
  annotations: { ringway/edition: {{ quote . }} }
  {{- end }}
data: {{- dict "node.toml" (include "ringway.config" .) | toYaml | nindent 2 }}
