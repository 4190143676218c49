{{/*
The source of an ingress rule of Cilium that admits what a NetworkPolicy peer admits. Takes (list ROOT PEER).
A cluster-wide policy has no namespace of its own, so each selector says which namespaces it means.
*/}}
{{- define "spegel-gossip.ciliumSource" -}}
{{- $peer := last . }}
{{- $hasNamespaces := kindIs "map" $peer.namespaceSelector }}
{{- $hasSelector := or $hasNamespaces (kindIs "map" $peer.podSelector) }}
{{- /* The API server never sees the peer, and a misspelt key that is left out would admit more sources. */}}
{{- with omit $peer "ipBlock" "namespaceSelector" "podSelector" }}
{{- fail (printf "networkPolicy.metricsFrom: a peer has no key %s. Write ipBlock, namespaceSelector or podSelector." (keys . | sortAlpha | first)) }}
{{- end }}
{{- if and ($peer.ipBlock).cidr (not $hasSelector) }}
{{- dict "fromCIDRSet" (list $peer.ipBlock) | toYaml }}
{{- else if and $hasSelector (not $peer.ipBlock) }}
{{- $namespace := dict "key" "k8s:io.kubernetes.pod.namespace" "operator" "Exists" }}
{{- if not $hasNamespaces }}
{{- $_ := set $namespace "operator" "In" }}
{{- $_ := set $namespace "values" (list (include "spegel-gossip.namespace" (first .))) }}
{{- end }}
{{- $ofNamespaces := include "spegel-gossip.ciliumExpressions" (list "k8s:io.cilium.k8s.namespace.labels." $peer.namespaceSelector) | fromYamlArray }}
{{- $ofPods := include "spegel-gossip.ciliumExpressions" (list "k8s:" $peer.podSelector) | fromYamlArray }}
{{- dict "fromEndpoints" (list (dict "matchExpressions" (concat (list $namespace) $ofNamespaces $ofPods))) | toYaml }}
{{- else }}
{{- fail "networkPolicy.metricsFrom: give each peer either selectors, or an ipBlock with a cidr." }}
{{- end }}
{{- end }}

{{/* A label selector as a list of expressions on Cilium's labels. Takes (list PREFIX SELECTOR). */}}
{{- define "spegel-gossip.ciliumExpressions" -}}
{{- $prefix := first . }}
{{- $selector := last . | default dict }}
{{- with omit $selector "matchLabels" "matchExpressions" }}
{{- fail (printf "networkPolicy.metricsFrom: a selector has no key %s. Write matchLabels or matchExpressions." (keys . | sortAlpha | first)) }}
{{- end }}
{{- $expressions := list }}
{{- range $key, $value := $selector.matchLabels }}
{{- $expressions = append $expressions (dict "key" (print $prefix $key) "operator" "In" "values" (list (toString $value))) }}
{{- end }}
{{- range $selector.matchExpressions }}
{{- $expressions = append $expressions (merge (dict "key" (print $prefix .key)) .) }}
{{- end }}
{{- toYaml $expressions }}
{{- end }}

{{/* The ports of a rule. Takes (list PORTS PROTOCOL...). */}}
{{- define "spegel-gossip.ciliumPorts" -}}
toPorts:
  - ports:
      {{- range $port := first . }}
      {{- range rest $ }}
      - port: {{ int $port | quote }}
        protocol: {{ . }}
      {{- end }}
      {{- end }}
{{- end }}

{{/* The start of a policy's spec. */}}
{{- define "spegel-gossip.ciliumScope" -}}
# Select all nodes. Cilium's host endpoints lack the kubernetes.io labels, so the chart's nodeSelector would match none.
nodeSelector: {}
# Allow only. A default-deny host policy would cut off the kubelet and SSH.
enableDefaultDeny:
  ingress: false
  egress: false
{{- end }}

{{/* The ingress rules for the traffic between mirrors. Takes (list ROOT PORTS). */}}
{{- define "spegel-gossip.ciliumPeerIngress" -}}
{{- $ports := include "spegel-gossip.ciliumPorts" (list (last .) "UDP" "TCP") -}}
# Gossip and directory (UDP), transfers between nodes (TCP); from nodes, never from pods.
- fromEntities: [remote-node]
  {{- $ports | nindent 2 }}
{{- with (first .).Values.networkPolicy.cilium.nodeCIDRs }}
# A new node counts as `world` until its agent has registered it.
- fromCIDR: {{ toJson . }}
  {{- $ports | nindent 2 }}
{{- end }}
{{- end }}

{{/* The egress rules for the same traffic. Takes (list ROOT PORTS). */}}
{{- define "spegel-gossip.ciliumPeerEgress" -}}
{{- $ports := include "spegel-gossip.ciliumPorts" (list (last .) "UDP" "TCP") -}}
# Do not remove this rule, although it matches nothing. Cilium before 1.16 ignores enableDefaultDeny and would deny all
# other traffic. Those versions do not support cidrGroupRef in egress either, so they reject the whole policy.
- toCIDRSet:
    - cidrGroupRef: spegel-gossip-needs-cilium-1.16
  {{- include "spegel-gossip.ciliumPorts" (list (list (first (last .))) "TCP") | nindent 2 }}
# The traffic between mirrors, outbound.
- toEntities: [remote-node]
  {{- $ports | nindent 2 }}
{{- with (first .).Values.networkPolicy.cilium.nodeCIDRs }}
- toCIDR: {{ toJson . }}
  {{- $ports | nindent 2 }}
{{- end }}
{{- end }}
