{{- include "spegel-gossip.restoreSections" . -}}
{{- with include "spegel-gossip.priorityQuotaSpec" . }}
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "spegel-gossip.fullname" $ | quote }}
  namespace: {{ include "spegel-gossip.namespace" $ | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list $ dict dict) | nindent 4 }}
spec:
  {{- . | nindent 2 }}
{{- end }}
