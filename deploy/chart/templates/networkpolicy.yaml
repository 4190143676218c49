{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "spegel-gossip.fullname" . | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spegel-gossip.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  # Port {{ .Values.service.registry.port }}, the registry, needs no rule: traffic from the pod's own node is always allowed.
  ingress:
    # {{ .Values.service.router.port }}: gossip and directory (UDP), transfers between nodes (TCP).
    - from:
        - podSelector:
            matchLabels:
              {{- include "spegel-gossip.selectorLabels" . | nindent 14 }}
      ports:
        - port: {{ .Values.service.router.port }}
          protocol: UDP
        - port: {{ .Values.service.router.port }}
          protocol: TCP
    {{- with .Values.networkPolicy.metricsFrom }}
    # {{ $.Values.service.metrics.port }}: metrics. The kubelet's probes come from the node.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: {{ $.Values.service.metrics.port }}
          protocol: TCP
    {{- end }}
  egress:
    # {{ .Values.service.router.port }}: the same traffic, outbound.
    - to:
        - podSelector:
            matchLabels:
              {{- include "spegel-gossip.selectorLabels" . | nindent 14 }}
      ports:
        - port: {{ .Values.service.router.port }}
          protocol: UDP
        - port: {{ .Values.service.router.port }}
          protocol: TCP
    # Probes that tell whether a registry is down.
    {{- with .Values.networkPolicy.registryEgress }}
    {{- toYaml . | nindent 4 }}
    {{- else }}
    - ports:
        - protocol: TCP
    {{- end }}
    # 53: DNS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    {{- if include "spegel-gossip.usesApiServer" . }}
    # 443 and 6443: the API server, which has no selector.
    - ports:
        - port: 443
          protocol: TCP
        - port: 6443
          protocol: TCP
    {{- end }}
{{- end }}
