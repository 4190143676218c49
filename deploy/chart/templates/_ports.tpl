{{/*
The ports that a network policy opens, as a JSON list. Takes (list ROOT NAME_PREFIX PORT).

A policy changes at once, but the pods change one by one. So the list also has the ports of the running pods. Without
cluster access, as under Argo CD, those pods are unknown.
*/}}
{{- define "spegel-gossip.portsInUse" -}}
{{- $root := index . 0 }}
{{- $prefix := index . 1 }}
{{- $ports := list (int (index . 2)) }}
{{- $selector := include "spegel-gossip.selectorLabels" $root | fromYaml }}
{{- $pods := lookup "v1" "Pod" (include "spegel-gossip.namespace" $root) "" }}
{{- range $pods.items }}
{{- if deepEqual $selector (pick (.metadata.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance") }}
{{- range .spec.containers }}
{{- if eq .name "mirror" }}
{{- range .ports }}{{ if hasPrefix $prefix (toString .name) }}{{ $ports = append $ports (int .containerPort) }}{{ end }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- uniq $ports | toJson }}
{{- end }}

{{- define "spegel-gossip.peerPorts" -}}
{{- include "spegel-gossip.portsInUse" (list . "peers-" .Values.service.router.port) }}
{{- end }}

{{- define "spegel-gossip.statusPorts" -}}
{{- include "spegel-gossip.portsInUse" (list . "status" .Values.service.metrics.port) }}
{{- end }}

{{- define "spegel-gossip.podPorts" -}}
{{- include "spegel-gossip.portsInUse" (list . "pods" .Values.service.pods.port) }}
{{- end }}

{{/*
The metadata of a second policy that opens only the new peer port, or nothing unless an upgrade has changed that port.
Takes (list ROOT API_VERSION KIND NAMESPACE PEER_PORTS).

A rollback restores the first policy, which then lacks the port of the pods that still run. The second policy is a hook, so
a rollback leaves it. The first policy owns it, so Kubernetes deletes the two together, whichever release does that.
*/}}
{{- define "spegel-gossip.rollbackPolicyMetadata" -}}
{{- $root := index . 0 }}
{{- $apiVersion := index . 1 }}
{{- $kind := index . 2 }}
{{- $namespace := index . 3 }}
{{- $ownerName := include "spegel-gossip.fullname" $root }}
{{- $name := printf "%s-rollback" $ownerName }}
{{- $owner := and $root.Release.IsUpgrade (lookup $apiVersion $kind $namespace $ownerName) }}
{{- /* An existing one is renewed, so that it never allows more than the current values do. */}}
{{- if and $owner (or (rest (index . 4)) (lookup $apiVersion $kind $namespace $name)) -}}
name: {{ $name | quote }}
{{- with $namespace }}
namespace: {{ . | quote }}
{{- end }}
labels:
  {{- include "spegel-gossip.labels" (list $root dict dict) | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation
ownerReferences:
  - {{ dict "apiVersion" $apiVersion "kind" $kind "name" $ownerName "uid" $owner.metadata.uid | toJson }}
{{- end }}
{{- end }}

{{/* The rule of a NetworkPolicy for the traffic between mirrors. Takes (list ROOT "from"|"to" PORTS). */}}
{{- define "spegel-gossip.peerRule" -}}
- {{ index . 1 }}:
    - podSelector:
        matchLabels:
          {{- include "spegel-gossip.selectorLabels" (first .) | nindent 10 }}
  ports:
    {{- range last . }}
    - port: {{ int . }}
      protocol: UDP
    - port: {{ int . }}
      protocol: TCP
    {{- end }}
{{- end }}

{{/* The ports of a NetworkPolicy's rule. Takes a list of TCP ports. */}}
{{- define "spegel-gossip.tcpPorts" -}}
ports:
  {{- range . }}
  - port: {{ int . }}
    protocol: TCP
  {{- end }}
{{- end }}
