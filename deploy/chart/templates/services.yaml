{{- include "spegel-gossip.restoreSections" . -}}
apiVersion: v1
kind: Service
metadata:
  # This name resolves to all mirror pods, which are the seeds for a joining node.
  name: {{ printf "%s-bootstrap" (include "spegel-gossip.fullname" .) | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
  {{- with .Values.service.router.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  # A node must find its peers before it is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "spegel-gossip.selectorLabels" . | nindent 4 }}
  ports:
    # Used only for SRV records. Peers connect to each other directly, over UDP and TCP.
    {{- range include "spegel-gossip.peerProtocols" . | splitList " " }}
    - name: peers-{{ lower . }}
      port: {{ $.Values.service.router.port }}
      targetPort: peers-{{ lower . }}
      protocol: {{ . }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "spegel-gossip.fullname" . | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . (dict "app.kubernetes.io/part-of" "metrics") dict) | nindent 4 }}
  {{- with .Values.service.metrics.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  selector:
    {{- include "spegel-gossip.selectorLabels" . | nindent 4 }}
  ports:
    - name: status
      port: {{ .Values.service.metrics.port }}
      targetPort: status
      protocol: TCP
