{{/* What the mirror's pods share with the chart's other pods, so that a policy that admits the mirror admits them all. */}}

{{/*
The labels and annotations of a pod other than a mirror. Takes (list ROOT OWN_LABELS OWN_ANNOTATIONS), which win over the
user's. Annotations about the mirror's containers and its metrics are left out: the API server refuses an AppArmor
profile for a missing container, and Prometheus would scrape a mirror twice. deploy/installer/pods.py has the same rule.
*/}}
{{- define "spegel-gossip.podMetadata" -}}
{{- $root := first . }}
{{- $annotations := dict }}
{{- range $key, $value := $root.Values.podAnnotations }}
{{- if not (regexMatch `^(container\.apparmor\.|kubectl\.kubernetes\.io/default-|prometheus\.io/scrape$)` $key) }}
{{- $_ := set $annotations $key $value }}
{{- end }}
{{- end -}}
labels:
  {{- include "spegel-gossip.labels" (list $root (index . 1) $root.Values.podLabels) | nindent 2 }}
{{- with merge dict (last .) $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that every pod's spec has. */}}
{{- define "spegel-gossip.podSpec" -}}
enableServiceLinks: false
{{- with .Values.podSecurityContext }}
securityContext:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
