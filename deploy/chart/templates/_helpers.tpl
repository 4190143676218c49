{{- define "spegel-gossip.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "spegel-gossip.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 50 | trimSuffix "-" }}
{{- else if contains (include "spegel-gossip.name" .) .Release.Name }}
{{- .Release.Name | trunc 50 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "spegel-gossip.name" .) | trunc 50 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "spegel-gossip.namespace" -}}
{{- default .Release.Namespace .Values.namespaceOverride }}
{{- end }}

{{- define "spegel-gossip.selectorLabels" -}}
app.kubernetes.io/name: {{ include "spegel-gossip.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Labels of the clean-up pods, which the mirror's Services and policies must not select. */}}
{{- define "spegel-gossip.cleanupLabels" -}}
app.kubernetes.io/name: {{ printf "%s-cleanup" (include "spegel-gossip.name" .) | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/*
An object's labels. Takes (list ROOT FIXED GIVEN). In order of precedence: FIXED, the selector labels, GIVEN (the user's
labels for this object), commonLabels, the chart's standard labels.
*/}}
{{- define "spegel-gossip.labels" -}}
{{- $root := index . 0 }}
{{- $versions := dict
  "helm.sh/chart" (printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_")
  "app.kubernetes.io/version" $root.Chart.AppVersion }}
{{- merge (fromYaml (include "spegel-gossip.unversionedLabels" .)) $versions | toYaml }}
{{- end }}

{{/*
The same for an object that an uninstall keeps. If Flux left a version on it, Helm 4 would report a conflict when it
installs another version.
*/}}
{{- define "spegel-gossip.unversionedLabels" -}}
{{- $root := index . 0 }}
{{- $own := dict "app.kubernetes.io/managed-by" $root.Release.Service "app.kubernetes.io/component" "mirror" }}
{{- merge dict (index . 1) (fromYaml (include "spegel-gossip.selectorLabels" $root)) (index . 2) ($root.Values.commonLabels | default dict) $own | toYaml }}
{{- end }}

{{- define "spegel-gossip.image" -}}
{{- if .Values.image.digest }}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest }}
{{- else }}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) }}
{{- end }}
{{- end }}

{{- define "spegel-gossip.serviceAccountName" -}}
{{- default (.Values.serviceAccount.create | empty | not | ternary (include "spegel-gossip.fullname" .) "default") .Values.serviceAccount.name }}
{{- end }}

{{- define "spegel-gossip.secretName" -}}
{{- default (printf "%s-key" (include "spegel-gossip.fullname" .)) .Values.cluster.key.existingSecret }}
{{- end }}

{{/*
The Secret that a key rotation writes. It is in no revision's manifest, and its name does not depend on `cluster.key`,
so a rollback to any chart that mounts it keeps the rotation.
*/}}
{{- define "spegel-gossip.rotatedSecretName" -}}
{{- printf "%s-key-rotated" (include "spegel-gossip.fullname" .) }}
{{- end }}

{{/* The Service through which builds inside pods reach the mirrors. */}}
{{- define "spegel-gossip.podServiceName" -}}
{{- printf "%s-pods" (include "spegel-gossip.fullname" .) }}
{{- end }}

{{- define "spegel-gossip.podServicePort" -}}
21504
{{- end }}

{{/* A cluster that is migrating has both plaintext and a key. */}}
{{- define "spegel-gossip.hasKey" -}}
{{- if or (not .Values.cluster.plaintext) .Values.cluster.key.existingSecret }}yes{{ end }}
{{- end }}

{{/* The key of the startup taint, or nothing if the feature is off. */}}
{{- define "spegel-gossip.startupTaint" -}}
{{- if or (.Values.startupTaint).enabled (.Values.startupTaint).addToNewNodes }}
{{- .Values.startupTaint.key | default "startup-taint.cluster-autoscaler.kubernetes.io/spegel-gossip" }}
{{- end }}
{{- end }}

{{/* Not empty if the mirror needs the labels of its Node. */}}
{{- define "spegel-gossip.readsNode" -}}
{{- if .Values.zoneFromNode }}yes{{ end }}
{{- range .Values.spegelGossip.warm }}{{ if kindIs "map" . }}yes{{ end }}{{ end }}
{{- end }}

{{- define "spegel-gossip.usesApiServer" -}}
{{- if or (eq .Values.discovery.kind "kubernetes") (include "spegel-gossip.readsNode" .) (include "spegel-gossip.startupTaint" .) }}yes{{ end }}
{{- end }}

{{/* The name of cluster-scoped objects, which must differ between namespaces. */}}
{{- define "spegel-gossip.clusterScopedName" -}}
{{- printf "%s-%s" (include "spegel-gossip.namespace" .) (include "spegel-gossip.fullname" .) }}
{{- end }}

{{/* The spec of a ResourceQuota that admits the priority class, or nothing if none is needed. */}}
{{- define "spegel-gossip.priorityQuotaSpec" -}}
{{- $enabled := .Values.priorityClassQuota }}
{{- if kindIs "invalid" $enabled }}{{ $enabled = contains "-gke" .Capabilities.KubeVersion.Version }}{{ end }}
{{- if and $enabled .Values.priorityClassName -}}
# The quota only has to exist. It is not meant as a limit.
hard:
  pods: 1M
scopeSelector:
  matchExpressions:
    - scopeName: PriorityClass
      operator: In
      values: [{{ .Values.priorityClassName | quote }}]
{{- end }}
{{- end }}

{{/*
The protocols for which the peer port is declared. Peers always use both, whatever is declared.
Helm 3 and kubectl apply merge port lists by number, so they can neither add two entries with one number nor remove just one
of them. Removing one would remove both, and with them the SRV record of the peers. So 29501, the former default, keeps
the two entries that live objects have for it, and any other port gets one.
*/}}
{{- define "spegel-gossip.peerProtocols" -}}
UDP{{ if eq (int .Values.service.router.port) 29501 }} TCP{{ end }}
{{- end }}

{{- define "spegel-gossip.nodeEnv" -}}
- name: NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: spec.nodeName
- name: ADDRESS
  valueFrom:
    fieldRef:
      fieldPath: status.{{ .Values.hostNetwork | ternary "hostIP" "podIP" }}
{{- end }}

{{- define "spegel-gossip.mirrorEnv" -}}
{{- $settings := .Values.spegelGossip -}}
# These let commands run by `kubectl exec` find the mirror and its files.
- name: SPEGEL_GOSSIP_STATE_DIR
  value: {{ $settings.persistence.hostPath | quote }}
- name: SPEGEL_GOSSIP_HOSTS_DIR
  value: {{ $settings.containerdRegistryConfigPath | quote }}
- name: SPEGEL_GOSSIP_CONTAINERD_ADDRESS
  value: {{ $settings.containerdSock | quote }}
- name: SPEGEL_GOSSIP_MIRROR_ADDRESS
  value: 127.0.0.1:{{ .Values.service.registry.port }}
{{- if not .Values.hostNetwork }}
- name: SPEGEL_GOSSIP_HOST_ADDRESS
  valueFrom:
    fieldRef:
      fieldPath: status.hostIP
{{- end }}
{{- with $settings.mirroredRegistries }}
- name: SPEGEL_GOSSIP_MIRROR_REGISTRY
  value: {{ join "," . | quote }}
{{- end }}
{{- /* Without a key, a node would join any cluster that has inherited one of these addresses. */}}
{{- if and .Values.discovery.seedHints .Values.hostNetwork (not .Values.cluster.plaintext) }}
- name: SPEGEL_GOSSIP_SEED_HINT
  value: {{ join "," .Values.discovery.seedHints | quote }}
{{- end }}
{{- with include "spegel-gossip.startupTaint" . }}
- name: SPEGEL_GOSSIP_STARTUP_TAINT
  value: {{ . | quote }}
{{- with $.Values.startupTaint.timeoutSeconds }}
- name: SPEGEL_GOSSIP_STARTUP_TAINT_TIMEOUT
  value: {{ int . }}s
{{- end }}
{{- end }}
# Remedies then name the chart's values.
- name: SPEGEL_GOSSIP_FROM_CHART
  value: "true"
# For `kubectl port-forward`.
- name: SPEGEL_GOSSIP_STATUS_LOOPBACK
  value: "true"
# A node that is no longer selected gets no new pod that could remove the entries.
- name: SPEGEL_GOSSIP_REMOVE_HOSTS_ON_EXIT
  value: "true"
{{- include "spegel-gossip.nodeEnv" . | nindent 0 }}
{{- if not .Values.zone }}
- name: ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{- end }}

{{/* For containers that touch nothing on the node. */}}
{{- define "spegel-gossip.nonRootSecurityContext" -}}
{{- merge (dict "runAsUser" 65532 "runAsGroup" 65532 "runAsNonRoot" true) .Values.securityContext | toYaml }}
{{- end }}

{{- define "spegel-gossip.securityContext" -}}
{{- $context := deepCopy .Values.securityContext }}
{{- with .Values.seLinuxOptions }}{{ $_ := set $context "seLinuxOptions" . }}{{ end }}
{{- toYaml $context }}
{{- end }}

{{/* The pod's address, bracketed so that IPv6 works in front of a port. */}}
{{- define "spegel-gossip.address" -}}
[$(ADDRESS)]
{{- end }}

{{/* Escape $(NAME), which the kubelet would expand even inside a regular expression. */}}
{{- define "spegel-gossip.literal" -}}
{{- replace "$(" "$$(" . }}
{{- end }}

{{/* Arguments shared by `hosts write`, `run` and `cleanup node`. */}}
{{- define "spegel-gossip.hostsArgs" -}}
- {{ printf "--hosts-dir=%s" .Values.spegelGossip.containerdRegistryConfigPath | quote }}
{{- if .Values.hostNetwork }}
- --registry-listen=127.0.0.1:{{ .Values.service.registry.port }}
{{- else }}
- --registry-listen={{ include "spegel-gossip.address" . }}:{{ .Values.service.registry.port }}
- --mirror-address=127.0.0.1:{{ .Values.service.registry.port }}
{{- end }}
{{- range .Values.spegelGossip.mirroredRegistries }}
- {{ printf "--mirror-registry=%s" . | quote }}
{{- end }}
{{- end }}

{{/* config_path may be a colon-separated list. Each directory is mounted at its host path. */}}
{{- define "spegel-gossip.hostsMounts" -}}
{{- range $number, $directory := splitList ":" .Values.spegelGossip.containerdRegistryConfigPath }}
- name: hosts{{ if $number }}-{{ $number }}{{ end }}
  mountPath: {{ $directory | quote }}
{{- end }}
{{- end }}

{{/*
The parent of the first hosts directory holds containerd's configuration. It is mounted under /host, where it hides
nothing in the image. A top-level directory such as /etc is never mounted. Takes a config_path.
*/}}
{{- define "spegel-gossip.configDirectory" -}}
{{- $directory := splitList ":" . | first | dir }}
{{- if regexMatch "^/[^/]+/." $directory }}{{ $directory }}{{ end }}
{{- end }}

{{/* k0s has containerd's main file above its drop-ins. It replaces that file, so a mount of the file alone would go stale. */}}
{{- define "spegel-gossip.mainConfigDirectory" -}}
{{- $directory := include "spegel-gossip.configDirectory" .Values.spegelGossip.containerdRegistryConfigPath }}
{{- if eq (base $directory) "containerd.d" }}{{ include "spegel-gossip.configDirectory" $directory }}{{ end }}
{{- end }}

{{/* By default containerd reads Docker's directory after its own. The mirror must see that it hides nothing there. */}}
{{- define "spegel-gossip.laterDirectory" -}}
{{- $settings := .Values.spegelGossip }}
{{- if and $settings.containerdMirrorAdd (eq (clean $settings.containerdRegistryConfigPath) "/etc/containerd/certs.d") }}/etc/docker/certs.d{{ end }}
{{- end }}

{{/*
containerd 2.3.9 and 2.4.4 load this directory unless their file has imports, wherever that file is. k0s and Talos
always have imports, and Talos has a read-only /etc.
*/}}
{{- define "spegel-gossip.dropInDirectory" -}}
{{- if regexMatch "^/var/(lib/rancher|snap/microk8s)/" .Values.spegelGossip.containerdRegistryConfigPath }}/etc/containerd/conf.d{{ end }}
{{- end }}

{{/* Mounts for containerd's socket and configuration. Takes (list ROOT CONFIG_IS_WRITABLE). */}}
{{- define "spegel-gossip.containerdMounts" -}}
{{- $root := index . 0 }}
{{- $directory := include "spegel-gossip.configDirectory" $root.Values.spegelGossip.containerdRegistryConfigPath -}}
# Mount the directory, because containerd recreates its socket on restart.
- name: containerd
  mountPath: {{ dir $root.Values.spegelGossip.containerdSock | quote }}
{{- with include "spegel-gossip.mainConfigDirectory" $root }}
- name: containerd-main-config
  mountPath: {{ printf "/host%s" . | quote }}
  readOnly: true
{{- end }}
{{- if $directory }}
- name: containerd-config
  mountPath: {{ printf "/host%s" $directory | quote }}
  readOnly: {{ not (and (index . 1) $root.Values.spegelGossip.containerdMirrorAdd) }}
{{- end }}
{{- with include "spegel-gossip.dropInDirectory" $root }}
- name: containerd-drop-ins
  mountPath: /host{{ . }}
  readOnly: true
{{- end }}
{{- with include "spegel-gossip.laterDirectory" $root }}
- name: later-hosts
  mountPath: /host{{ . }}
  readOnly: true
{{- end }}
{{- end }}

{{/* The host directories that the mirror and the clean-up hook share. */}}
{{- define "spegel-gossip.nodeVolumes" -}}
{{- $settings := .Values.spegelGossip -}}
- name: state
  hostPath:
    path: {{ $settings.persistence.hostPath | quote }}
    type: DirectoryOrCreate
{{- if $settings.containerdMirrorAdd }}
{{- range $number, $directory := splitList ":" $settings.containerdRegistryConfigPath }}
- name: hosts{{ if $number }}-{{ $number }}{{ end }}
  hostPath:
    path: {{ $directory | quote }}
    type: DirectoryOrCreate
{{- end }}
{{- end }}
{{- with include "spegel-gossip.configDirectory" $settings.containerdRegistryConfigPath }}
- name: containerd-config
  hostPath:
    path: {{ . | quote }}
    type: DirectoryOrCreate
{{- end }}
{{- with include "spegel-gossip.mainConfigDirectory" . }}
- name: containerd-main-config
  hostPath:
    path: {{ . | quote }}
    type: DirectoryOrCreate
{{- end }}
{{- with include "spegel-gossip.dropInDirectory" . }}
- name: containerd-drop-ins
  hostPath:
    path: {{ . }}
    type: DirectoryOrCreate
{{- end }}
{{- with include "spegel-gossip.laterDirectory" . }}
- name: later-hosts
  hostPath:
    path: {{ . }}
    type: DirectoryOrCreate
{{- end }}
{{- end }}
