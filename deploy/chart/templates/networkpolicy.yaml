{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.networkPolicy.enabled }}
{{- $peerPorts := include "spegel-gossip.peerPorts" . | fromJsonArray }}
{{- $podPorts := include "spegel-gossip.podPorts" . | fromJsonArray }}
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
    # Gossip and directory (UDP), transfers between nodes (TCP). A second port is for the pods that an upgrade replaces.
    {{- include "spegel-gossip.peerRule" (list . "from" $peerPorts) | nindent 4 }}
    {{- with .Values.networkPolicy.metricsFrom }}
    # Metrics. The kubelet's probes come from the node.
    - from:
        {{- toYaml . | nindent 8 }}
      {{- include "spegel-gossip.tcpPorts" (include "spegel-gossip.statusPorts" $ | fromJsonArray) | nindent 6 }}
    {{- end }}
    {{- if .Values.spegelGossip.podImages }}
    # Builds inside pods. Some network plugins match no pod by an ipBlock, and the mirror checks the address itself.
    - from:
        - namespaceSelector: {}
        {{- range .Values.spegelGossip.podClients }}
        - ipBlock:
            cidr: {{ . | quote }}
        {{- end }}
      {{- include "spegel-gossip.tcpPorts" $podPorts | nindent 6 }}
    {{- end }}
  egress:
    # The same traffic between mirrors, outbound.
    {{- include "spegel-gossip.peerRule" (list . "to" $peerPorts) | nindent 4 }}
    {{- if .Values.spegelGossip.podImages }}
    # The connections with which `doctor` tests the port for builds.
    - to:
        - podSelector:
            matchLabels:
              {{- include "spegel-gossip.selectorLabels" . | nindent 14 }}
      {{- include "spegel-gossip.tcpPorts" $podPorts | nindent 6 }}
    {{- end }}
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
{{- with include "spegel-gossip.rollbackPolicyMetadata" (list . "networking.k8s.io/v1" "NetworkPolicy" (include "spegel-gossip.namespace" .) $peerPorts) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spegel-gossip.selectorLabels" $ | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- include "spegel-gossip.peerRule" (list $ "from" (list $.Values.service.router.port)) | nindent 4 }}
  egress:
    {{- include "spegel-gossip.peerRule" (list $ "to" (list $.Values.service.router.port)) | nindent 4 }}
{{- end }}
{{- end }}
