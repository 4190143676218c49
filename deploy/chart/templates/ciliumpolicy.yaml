{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.networkPolicy.cilium.enabled }}
{{- $peerPorts := include "spegel-gossip.peerPorts" . | fromJsonArray }}
{{- $statusPorts := include "spegel-gossip.ciliumPorts" (list (include "spegel-gossip.statusPorts" . | fromJsonArray) "TCP") }}
{{- $podPorts := include "spegel-gossip.ciliumPorts" (list (include "spegel-gossip.podPorts" . | fromJsonArray) "TCP") }}
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata:
  name: {{ include "spegel-gossip.fullname" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  description: Allows spegel-gossip's traffic through a default-deny host firewall.
  {{- include "spegel-gossip.ciliumScope" . | nindent 2 }}
  # Port {{ .Values.service.registry.port }}, the registry, needs no rule: policies do not apply to loopback.
  ingress:
    {{- include "spegel-gossip.ciliumPeerIngress" (list . $peerPorts) | nindent 4 }}
    # The kubelet's probes, from the node itself.
    - fromEntities: [host]
      {{- $statusPorts | nindent 6 }}
    {{- range .Values.networkPolicy.metricsFrom }}
    # Metrics.
    - {{ include "spegel-gossip.ciliumSource" (list $ .) | indent 6 | trim }}
      {{- $statusPorts | nindent 6 }}
    {{- end }}
    {{- if .Values.spegelGossip.podImages }}
    # Builds inside pods.
    - fromEntities: [cluster]
      {{- $podPorts | nindent 6 }}
    {{- end }}
  egress:
    {{- include "spegel-gossip.ciliumPeerEgress" (list . $peerPorts) | nindent 4 }}
    {{- if .Values.spegelGossip.podImages }}
    # Builds in the host's network, and the connections with which `doctor` tests that port.
    - toEntities: [remote-node]
      {{- $podPorts | nindent 6 }}
    {{- end }}
    # 53: DNS.
    - toEntities: [cluster]
      toPorts:
        - ports:
            - port: "53"
              protocol: ANY
    {{- if include "spegel-gossip.usesApiServer" . }}
    # 443 and 6443: the API server.
    - toEntities: [kube-apiserver]
      toPorts:
        - ports:
            - port: "443"
              protocol: TCP
            - port: "6443"
              protocol: TCP
    {{- end }}
{{- with include "spegel-gossip.rollbackPolicyMetadata" (list . "cilium.io/v2" "CiliumClusterwideNetworkPolicy" "" $peerPorts) }}
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata:
  {{- . | nindent 2 }}
spec:
  description: Keeps spegel-gossip's new peer port open during a rollback.
  {{- include "spegel-gossip.ciliumScope" $ | nindent 2 }}
  ingress:
    {{- include "spegel-gossip.ciliumPeerIngress" (list $ (list $.Values.service.router.port)) | nindent 4 }}
  egress:
    {{- include "spegel-gossip.ciliumPeerEgress" (list $ (list $.Values.service.router.port)) | nindent 4 }}
{{- end }}
{{- end }}
