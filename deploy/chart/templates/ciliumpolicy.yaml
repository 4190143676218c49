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
      toPorts:
        - ports:
            - port: {{ .Values.service.router.port | quote }}
              protocol: UDP
            - port: {{ .Values.service.router.port | quote }}
              protocol: TCP
    # {{ .Values.service.metrics.port }}: the kubelet's probes, from the node itself.
    - fromEntities: [host]
      toPorts:
        - ports:
            - port: {{ .Values.service.metrics.port | quote }}
              protocol: TCP
    {{- with .Values.networkPolicy.metricsFrom }}
    # {{ $.Values.service.metrics.port }}: metrics.
    - fromEndpoints:
        {{- range . }}
        {{- if or .ipBlock (dig "namespaceSelector" "matchExpressions" list .) (dig "podSelector" "matchExpressions" list .) }}
        {{- fail "networkPolicy.metricsFrom supports only matchLabels with networkPolicy.cilium.enabled: other selectors would allow all sources." }}
        {{- end }}
        - matchLabels:
            {{- with .namespaceSelector }}
            {{- range $key, $value := .matchLabels }}
            {{ printf "k8s:io.cilium.k8s.namespace.labels.%s" $key | quote }}: {{ $value | quote }}
            {{- end }}
            {{- end }}
            {{- with .podSelector }}
            {{- range $key, $value := .matchLabels }}
            {{ printf "k8s:%s" $key | quote }}: {{ $value | quote }}
            {{- end }}
            {{- end }}
        {{- end }}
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
      toPorts:
        - ports:
            - port: {{ .Values.service.router.port | quote }}
              protocol: UDP
            - port: {{ .Values.service.router.port | quote }}
              protocol: TCP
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
