{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.networkPolicy.cilium.enabled }}
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata:
  name: {{ include "spegel-gossip.fullname" . | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  description: Allows spegel-gossip's traffic through a default-deny host firewall.
  # Select all nodes. Cilium's host endpoints lack the kubernetes.io labels, so the chart's nodeSelector would match none.
  nodeSelector: {}
  # Allow only. A default-deny host policy would cut off the kubelet and SSH.
  enableDefaultDeny:
    ingress: false
    egress: false
  # Port {{ .Values.service.registry.port }}, the registry, needs no rule: policies do not apply to loopback.
  ingress:
    # {{ .Values.service.router.port }}: gossip and directory (UDP), transfers between nodes (TCP); from nodes, never from pods.
    - fromEntities: [remote-node]
      {{- include "spegel-gossip.ciliumPeerPorts" $ | nindent 6 }}
    {{- with .Values.networkPolicy.cilium.nodeCIDRs }}
    # A new node counts as `world` until its agent has registered it.
    - fromCIDR: {{ toJson . }}
      {{- include "spegel-gossip.ciliumPeerPorts" $ | nindent 6 }}
    {{- end }}
    # {{ .Values.service.metrics.port }}: the kubelet's probes, from the node itself.
    - fromEntities: [host]
      toPorts:
        - ports:
            - port: {{ .Values.service.metrics.port | quote }}
              protocol: TCP
    {{- range .Values.networkPolicy.metricsFrom }}
    # {{ $.Values.service.metrics.port }}: metrics.
    - {{ include "spegel-gossip.ciliumSource" (list $ .) | indent 6 | trim }}
      toPorts:
        - ports:
            - port: {{ $.Values.service.metrics.port | quote }}
              protocol: TCP
    {{- end }}
  egress:
    # Do not remove this rule, although it matches nothing. Cilium before 1.16 ignores enableDefaultDeny and would deny all
    # other traffic. Those versions do not support cidrGroupRef in egress either, so they reject the whole policy.
    - toCIDRSet:
        - cidrGroupRef: spegel-gossip-needs-cilium-1.16
      toPorts:
        - ports:
            - port: {{ .Values.service.router.port | quote }}
              protocol: TCP
    # {{ .Values.service.router.port }}: the same traffic, outbound.
    - toEntities: [remote-node]
      {{- include "spegel-gossip.ciliumPeerPorts" $ | nindent 6 }}
    {{- with .Values.networkPolicy.cilium.nodeCIDRs }}
    - toCIDR: {{ toJson . }}
      {{- include "spegel-gossip.ciliumPeerPorts" $ | nindent 6 }}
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
{{- end }}
