{{/* Which nodes the mirror and its hooks run on. */}}

{{/* Renders a pod's placement from a dict of nodeSelector, tolerations and affinity. Virtual nodes are always excluded. */}}
{{- define "spegel-gossip.placement" -}}
{{- /* EKS Fargate and virtual kubelets have no containerd. A DaemonSet's pod stays Pending there and stalls the rollout. */}}
{{- $real := list
  (dict "key" "eks.amazonaws.com/compute-type" "operator" "NotIn" "values" (list "fargate"))
  (dict "key" "type" "operator" "NotIn" "values" (list "virtual-kubelet")) }}
{{- /* These nodes run the mirror as a systemd unit, which has the ports and maintains hosts.toml. */}}
{{- $real = append $real (dict "key" "spegel-gossip/systemd" "operator" "NotIn" "values" (list "true")) }}
{{- $affinity := .affinity | default dict | deepCopy }}
{{- $nodes := $affinity.nodeAffinity | default dict }}
{{- $terms := list }}
{{- range ($nodes.requiredDuringSchedulingIgnoredDuringExecution).nodeSelectorTerms | default (list dict) }}
{{- $terms = append $terms (set . "matchExpressions" (concat (.matchExpressions | default list) $real)) }}
{{- end }}
{{- $_ := set $nodes "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) -}}
nodeSelector:
  {{- include "spegel-gossip.nodeLabels" .nodeSelector | nindent 2 }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
affinity:
  {{- set $affinity "nodeAffinity" $nodes | toYaml | nindent 2 }}
{{- end }}

{{/* A node selector as strings. `--set` turns `true` into a boolean, and leaves a removed key behind as null. */}}
{{- define "spegel-gossip.nodeLabels" -}}
{{- $labels := dict }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $labels $key (toString $value) }}{{ end }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{- define "spegel-gossip.mirrorPlacement" -}}
{{- $tolerations := .Values.tolerations | default list }}
{{- with include "spegel-gossip.startupTaint" . }}
{{- $tolerations = append $tolerations (dict "key" . "operator" "Exists") }}
{{- end }}
{{- include "spegel-gossip.placement" (set (pick .Values "nodeSelector" "affinity") "tolerations" $tolerations) }}
{{- end }}

{{/*
Places a single pod, given (list ROOT NODE_SELECTOR AFFINITY). It gets only tolerations that have a key, because the others
would let it land on an unreachable node, where it never starts.
*/}}
{{- define "spegel-gossip.liveNodePlacement" -}}
{{- $tolerations := list (dict "key" "node-role.kubernetes.io/control-plane" "operator" "Exists") }}
{{- range (first .).Values.tolerations }}
{{- if .key }}{{ $tolerations = append $tolerations . }}{{ end }}
{{- end }}
{{- include "spegel-gossip.placement" (dict "nodeSelector" (index . 1) "affinity" (index . 2) "tolerations" $tolerations) }}
{{- end }}

{{/* The nodes that an uninstall cleans. Any node may have run the mirror, before its labels or the values changed. */}}
{{- define "spegel-gossip.cleanupNodeSelector" -}}
{{- $all := set (pick (.Values.nodeSelector | default dict) "kubernetes.io/arch") "kubernetes.io/os" "linux" }}
{{- include "spegel-gossip.nodeLabels" (merge dict (.Values.cleanup.nodeSelector | default dict) $all) }}
{{- end }}

{{/* Whether the mirror runs on every node that an uninstall cleans. */}}
{{- define "spegel-gossip.mirrorCoversCleanup" -}}
{{- if and (eq (include "spegel-gossip.nodeLabels" .Values.nodeSelector) (include "spegel-gossip.cleanupNodeSelector" .)) (not .Values.affinity) }}
{{- range .Values.tolerations }}{{ if not .key }}yes{{ end }}{{ end }}
{{- end }}
{{- end }}

{{/*
The uninstall's Jobs prefer the mirror's nodes, which already have the image. A node that has just gone down still gets
pods, so they leave it as soon as Kubernetes notices, instead of five minutes later.
*/}}
{{- define "spegel-gossip.cleanupJobPlacement" -}}
{{- $expressions := list }}
{{- range $key, $value := include "spegel-gossip.nodeLabels" .Values.nodeSelector | fromYaml }}
{{- $expressions = append $expressions (dict "key" $key "operator" "In" "values" (list $value)) }}
{{- end }}
{{- $preferred := list (dict "weight" 100 "preference" (dict "matchExpressions" $expressions)) }}
{{- $affinity := dict "nodeAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" $preferred) }}
{{- $placement := include "spegel-gossip.liveNodePlacement" (list . (include "spegel-gossip.cleanupNodeSelector" . | fromYaml) $affinity) | fromYaml }}
{{- $down := dict "key" "node.kubernetes.io/unreachable" "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 0 }}
{{- set $placement "tolerations" (append $placement.tolerations $down) | toYaml }}
{{- end }}
