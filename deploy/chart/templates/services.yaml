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
{{- if .Values.spegelGossip.podImages }}
---
apiVersion: v1
kind: Service
metadata:
  # Builds inside pods pull their base images from this name.
  name: {{ include "spegel-gossip.podServiceName" . | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  # A mirror serves only the layers of a manifest that it has served.
  sessionAffinity: ClientIP
  {{- if semverCompare ">=1.34-0" .Capabilities.KubeVersion.Version }}
  # `internalTrafficPolicy: Local` would drop a build's packets while its node has no ready mirror.
  trafficDistribution: PreferSameNode
  {{- end }}
  selector:
    {{- include "spegel-gossip.selectorLabels" . | nindent 4 }}
  ports:
    # This port is in the settings of every build, so it does not follow the mirrors' port.
    - name: pods
      port: {{ include "spegel-gossip.podServicePort" . }}
      targetPort: pods
      protocol: TCP
{{- end }}
