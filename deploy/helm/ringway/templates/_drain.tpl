{{/* A duration in the node's syntax as whole seconds, rounded up. Empty if it is no duration, or longer than a day. */}}
{{- define "ringway.seconds" -}}
{{- $units := dict "nanos|nsec|ns" 1e-9 "usec|us|µs" 1e-6 "millis|msec|ms" 1e-3 "seconds?|secs?|s" 1
      "minutes?|mins?|m" 60 "hours?|hrs?|h" 3600 "days?|d" 86400 }}
{{- $part := printf `\d+(\.\d+)?\s*(%s)` (keys $units | sortAlpha | join "|") }}
{{- if regexMatch (printf `^\s*(%s\s*)+$` $part) . }}
  {{- $seconds := 0 }}
  {{- range $text := regexFindAll `[\d.]+\s*[a-zµ]+` . -1 }}
    {{- range $names, $factor := $units }}
      {{- if regexMatch (printf `[\d\s](%s)$` $names) $text }}
        {{- $seconds = addf $seconds (mulf (regexFind `[\d.]+` $text) $factor) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if le (float64 $seconds) 86400.0 }}{{ ceil $seconds | int }}{{ end }}
{{- end }}
{{- end }}

{{/*
The times of a pod's end, as JSON:
- `timeout`: the node's drain_timeout in seconds. As in the node, a variable takes precedence over the file.
- `deadline`: the seconds that the preStop hook gives the drain.
- `wait`: the seconds that a pod with state waits for an earlier pod to return, which includes pulling an image.
- `grace`: the seconds until Kubernetes kills the pod, which include the hook. The margin covers a hook that gives up
  after 10 s without starting the drain, and the 5 s in which a node exits.
- `warning`: empty unless the values disagree.
*/}}
{{- define "ringway.drain" -}}
{{- $value := int .Values.drainSeconds }}
{{- $timeout := $value }}
{{- $warning := "" }}
{{- with include "ringway.setting" (list . "drain_timeout") }}
  {{- $seconds := include "ringway.seconds" . }}
  {{- if not $seconds }}
    {{- fail (printf `drain_timeout in config is %q, not a time of at most a day such as "90s" or "1h30m"` .) }}
  {{- end }}
  {{- $timeout = int $seconds }}
{{- end }}
{{- range .Values.env }}
  {{- if and (eq (toString .name) "RINGWAY_DRAIN_TIMEOUT") (or .value .valueFrom) }}
    {{- with include "ringway.seconds" (toString .value) }}
      {{- $timeout = int . }}
    {{- else }}
      {{- $warning = "the chart can't read RINGWAY_DRAIN_TIMEOUT in env as a time of at most a day, and ignores it" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- /* A drainSeconds of 60 may be just the default. Any other was chosen, and is never cut short. */}}
{{- $deadline := $timeout }}
{{- if not (has $value (list 60 $timeout)) }}
  {{- $deadline = max $value $timeout }}
  {{- $warning = $warning | default (printf "drainSeconds is %d, but drain_timeout is %d s" $value $timeout) }}
{{- end }}
{{- $wait := 0 }}
{{- $grace := add $deadline 15 }}
{{- if include "ringway.hasState" (list (include "ringway.config" .) .Values.env) }}
  {{- $wait = 120 }}
  {{- /* files/drain-in-turn first pauses for 5 s, and waits for the earlier pod's drain and return. */}}
  {{- $grace = add 5 $deadline $wait $grace }}
{{- end }}
{{- dict "timeout" $timeout "deadline" $deadline "wait" $wait "grace" $grace "warning" $warning | toJson }}
{{- end }}
