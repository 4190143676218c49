{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.cleanup.enabled }}
# A cleanup pod that finds this ConfigMap waits until the DaemonSet is gone. A real uninstall deletes it before the hooks
# run, so their pods need no access to the API server.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ printf "%s-installed" (include "spegel-gossip.fullname" .) | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
data:
  daemonset: {{ printf "%s/%s" (include "spegel-gossip.namespace" .) (include "spegel-gossip.fullname" .) | quote }}
{{- end }}
