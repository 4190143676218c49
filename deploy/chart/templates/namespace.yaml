{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.namespace.create }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.unversionedLabels" (list . dict .Values.namespace.labels) | nindent 4 }}
  annotations:
    # The uninstall's hooks run in this namespace, after the release's objects are deleted.
    helm.sh/resource-policy: keep
{{- end }}
