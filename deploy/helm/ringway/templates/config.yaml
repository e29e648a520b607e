apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringway.name" . }}
  labels: {{- include "ringway.labels" . | nindent 4 }}
  {{- with include "ringway.edition" . }}
  annotations: { ringway/edition: {{ quote . }} }
  {{- end }}
data: {{- dict "node.toml" (include "ringway.configFile" .) | toYaml | nindent 2 }}
