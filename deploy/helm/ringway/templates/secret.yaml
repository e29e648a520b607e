{{- /*
A hook creates the Secret once. It is no part of the release's manifest, so no later render, rollback or uninstall can
change it.
*/}}
{{- $name := include "ringway.name" . }}
{{- $live := lookup "v1" "Secret" .Release.Namespace $name }}
{{- $annotations := ($live.metadata).annotations | default dict }}

{{- if and (eq (get $annotations "meta.helm.sh/release-name") .Release.Name) (not (hasKey $annotations "helm.sh/resource-policy")) }}
{{- /* Helm would delete a Secret that is in the previous manifest. Replace it by a copy that Helm keeps, after the checks. */}}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-weight" "1" "helm.sh/resource-policy" "keep" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- toYaml $live.metadata.labels | nindent 4 }}
  annotations: {{- merge $hook $annotations | toYaml | nindent 4 }}
data: {{- toYaml $live.data | nindent 2 }}

{{- else if and (not $live) (not .Values.secret.existing) (include "ringway.hasCluster" .) }}
{{- if (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).status | default dict | dig "readyReplicas" 0 }}
{{- fail (printf "Secret %s is missing, and the running nodes would not accept a new one. Restore it, set secret.existing, or scale to 0 first" $name) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "ringway.selector" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/resource-policy: keep
data:
  cluster.key: {{ randBytes 32 | replace "+" "-" | replace "/" "_" | trimAll "=" | printf "rwsec1.%s" | b64enc }}
  admin.token: {{ randAlphaNum 43 | b64enc }}
{{- end }}
