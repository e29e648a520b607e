{{- /*
A rollback renders nothing, so it can't see whether it would stop the only pod with the state. It does run the hooks of
its target. The API server rejects this one, and quotes the label in its error.
*/}}
{{- $storage := include "ringway.newStorage" . | fromJson }}
{{- if and $storage.hasState (not $storage.volume) (include "ringway.hasCluster" .) (has (include "ringway.replicas" .) (list "0" "1")) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringway.name" . }}-rollback-refused
  annotations: { helm.sh/hook: pre-rollback }
  labels:
    {{- /* Helm leaves a rollback pending after a failed hook, which blocks upgrades. */}}
    reason: >-
      A rollback to a revision without volumes and a second pod could lose all state. Cancel it with
      `kubectl -n {{ .Release.Namespace }} delete secret -l owner=helm,name={{ .Release.Name }},status=pending-rollback`.
      Then upgrade to the revision's values, or roll back with --no-hooks
{{- end }}
