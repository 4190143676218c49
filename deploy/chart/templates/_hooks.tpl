{{/*
Whether this is a plain `helm template`, whose output may go to `kubectl apply`, which creates hooks like any other object.
Helm, Flux and Argo CD pass the cluster's list of kinds. So does `helm template --validate`, so any render may be applied.
*/}}
{{- define "spegel-gossip.isPlainRender" -}}
{{- if not (.Capabilities.APIVersions.Has "v1/Pod") }}yes{{ end }}
{{- end }}

{{/* The metadata of an object of the uninstall hook, other than a Job. Takes (list ROOT WEIGHT). */}}
{{- define "spegel-gossip.cleanupMetadata" -}}
{{- $root := first . -}}
name: {{ printf "%s-cleanup" (include "spegel-gossip.fullname" $root) | quote }}
namespace: {{ include "spegel-gossip.namespace" $root | quote }}
labels:
  {{- include "spegel-gossip.cleanupObjectLabels" $root | nindent 2 }}
annotations:
  helm.sh/hook: post-delete
  helm.sh/hook-weight: {{ last . | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "spegel-gossip.cleanupObjectLabels" -}}
{{- $fixed := include "spegel-gossip.cleanupLabels" . | fromYaml | merge (dict "app.kubernetes.io/component" "cleanup") }}
{{- include "spegel-gossip.labels" (list . $fixed dict) }}
{{- end }}

{{/* The labels and annotations of a pod of the uninstall. Takes (list ROOT COMPONENT). */}}
{{- define "spegel-gossip.cleanupPodMetadata" -}}
{{- $own := include "spegel-gossip.cleanupLabels" (first .) | fromYaml | merge (dict "app.kubernetes.io/component" (last .)) }}
{{- include "spegel-gossip.podMetadata" (list (first .) $own dict) }}
{{- end }}

{{/*
`kubectl apply` cannot change a Job, so a changed one gets a new name, and the former one expires.
The name leaves room for the index in its pod's host name. Takes the same dict as cleanupJob.
*/}}
{{- define "spegel-gossip.cleanupJobName" -}}
{{- $name := printf "%s-cleanup-%s" (include "spegel-gossip.fullname" .root | replace "." "-") .name }}
{{- printf "%s-%s" (trunc 52 $name) (include "spegel-gossip.cleanupJobSpec" . | sha256sum | trunc 8) }}
{{- end }}

{{/* A Job of the uninstall hook. Takes a dict of root, name, weight, deadline and args. */}}
{{- define "spegel-gossip.cleanupJob" }}
{{- $name := include "spegel-gossip.cleanupJobName" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name | quote }}
  namespace: {{ include "spegel-gossip.namespace" .root | quote }}
  labels:
    {{- include "spegel-gossip.cleanupObjectLabels" .root | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: {{ .weight | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    {{- /* Do not add helm.sh/hook-output-log-policy: Flux's helm-controller panics on it, and reruns the hooks for ever. */}}
spec:
  ttlSecondsAfterFinished: 3600
  {{- include "spegel-gossip.cleanupJobSpec" . | replace "<job>" $name | nindent 2 }}
{{- end }}

{{- define "spegel-gossip.cleanupJobSpec" -}}
activeDeadlineSeconds: {{ .deadline }}
{{- if eq .name "wait" }}
# Only an indexed Job can be completed without a pod, for which a quota may have no room.
completionMode: Indexed
completions: 1
{{- end }}
template:
  metadata:
    {{- include "spegel-gossip.cleanupPodMetadata" (list .root .name) | nindent 4 }}
  spec:
    {{- $listsPods := and (eq .name "wait") (not .root.Values.cleanup.whileInstalled) }}
    {{- if $listsPods }}
    serviceAccountName: {{ include "spegel-gossip.cleanupAccount" .root | quote }}
    {{- end }}
    automountServiceAccountToken: {{ $listsPods }}
    {{- include "spegel-gossip.podSpec" .root | nindent 4 }}
    restartPolicy: Never
    # Otherwise a deleted pod stays on a node that is down, and its Job never ends.
    terminationGracePeriodSeconds: 0
    containers:
      - name: {{ .name }}
        image: {{ include "spegel-gossip.image" .root | quote }}
        imagePullPolicy: {{ .root.Values.image.pullPolicy | quote }}
        args:
          {{- toYaml .args | nindent 10 }}
        {{- if eq .name "wait" }}
        env:
          {{- include "spegel-gossip.cleanupWaitEnv" (list .root "<job>") | nindent 10 }}
        {{- end }}
        resources:
          {{- toYaml .root.Values.resources | nindent 10 }}
        securityContext:
          {{- include "spegel-gossip.nonRootSecurityContext" .root | nindent 10 }}
    {{- include "spegel-gossip.cleanupJobPlacement" .root | nindent 4 }}
{{- end }}

{{/* The environment of `cleanup wait`. Takes (list ROOT JOB_NAME). */}}
{{- define "spegel-gossip.cleanupWaitEnv" -}}
{{- $root := first . }}
{{- $namespace := include "spegel-gossip.namespace" $root }}
{{- $cleanup := printf "%s/%s-cleanup" $namespace (include "spegel-gossip.fullname" $root) -}}
- name: SPEGEL_GOSSIP_CLEANUP_LENIENT
  value: "true"
{{- if not $root.Values.cleanup.whileInstalled }}
- name: SPEGEL_GOSSIP_CLEANUP_PODS
  value: {{ printf "%s/app.kubernetes.io/instance=%s,app.kubernetes.io/component=node" $namespace $root.Release.Name | quote }}
- name: SPEGEL_GOSSIP_CLEANUP_HOOKS
  value: {{ printf "%s/%s" $cleanup (last .) | quote }}
- name: SPEGEL_GOSSIP_CLEANUP_EVENT_FOR
  value: {{ $cleanup | quote }}
- name: SPEGEL_GOSSIP_CLEANUP_REMEDY
  value: {{ include "spegel-gossip.cleanupCommand" $root | quote }}
{{- end }}
{{- end }}

{{/* Real hooks cannot rely on the user's ServiceAccount, which an umbrella chart has deleted by then. */}}
{{- define "spegel-gossip.cleanupAccount" -}}
{{- if .Values.serviceAccount.create }}{{ include "spegel-gossip.fullname" . }}-cleanup
{{- else if include "spegel-gossip.isPlainRender" . }}{{ include "spegel-gossip.serviceAccountName" . }}
{{- else }}default
{{- end }}
{{- end }}

{{/* What the hook's pods share with the command below: arguments of `cleanup node`, mounts and volumes. */}}
{{- define "spegel-gossip.cleanupArgs" }}
{{- if .Values.spegelGossip.containerdMirrorAdd }}
{{- include "spegel-gossip.hostsArgs" . | nindent 0 }}
{{- else }}
- --keep-hosts
{{- end }}
- {{ printf "--state-dir=%s" .Values.spegelGossip.persistence.hostPath | quote }}
{{- if .Values.cleanup.removeState }}
- --remove-state
{{- end }}
{{- end }}

{{- define "spegel-gossip.cleanupMounts" }}
{{- if .Values.spegelGossip.containerdMirrorAdd }}
{{- include "spegel-gossip.hostsMounts" . | nindent 0 }}
{{- end }}
{{- include "spegel-gossip.containerdMounts" (list . .Values.spegelGossip.containerdConfigPathLink) | nindent 0 }}
- name: state
  mountPath: {{ .Values.spegelGossip.persistence.hostPath | quote }}
{{- end }}

{{- define "spegel-gossip.cleanupVolumes" }}
{{- include "spegel-gossip.nodeVolumes" . | nindent 0 }}
- name: containerd
  hostPath:
    path: {{ dir .Values.spegelGossip.containerdSock | quote }}
    # A release that was installed with the wrong socket path must still uninstall.
    type: DirectoryOrCreate
{{- end }}

{{/*
A value as one line of YAML without quotes or backslashes, which a log of events would escape and a shell would interpret.
A tag keeps a string such as `false` or `100` a string, and a string with special characters is written in base64.
*/}}
{{- define "spegel-gossip.unquotedYaml" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $items = append $items (printf "%s: %s" (include "spegel-gossip.unquotedYaml" $key) (include "spegel-gossip.unquotedYaml" $value)) }}
{{- end }}
{{- end }}
{{- printf "{%s}" (join "," $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}{{ $items = append $items (include "spegel-gossip.unquotedYaml" .) }}{{ end }}
{{- printf "[%s]" (join "," $items) }}
{{- else if not (kindIs "string" .) }}{{ toJson . }}
{{- else if regexMatch `^(?i:|y|n|yes|no|on|off|true|false|null|\d([\w./:@-]*\w)?)$` . }}{{ print "!!str " . }}
{{- else if regexMatch `^([A-Za-z/<]|--\w)([\w./:@=-]*[\w/>-])?$` . }}{{ . }}
{{- else }}!!binary {{ b64enc . }}
{{- end }}
{{- end }}

{{/* The command that cleans the node <node> after the uninstall, when neither the release nor its values are left. */}}
{{- define "spegel-gossip.cleanupCommand" -}}
{{- $settings := .Values.spegelGossip }}
{{- $args := list "cleanup" "node" "--remove-content" (print "--containerd-address=" $settings.containerdSock) }}
{{- with $settings.containerdNamespace }}{{ $args = append $args (print "--containerd-namespace=" .) }}{{ end }}
{{- /* The pod has no $(ADDRESS), and the cleanup listens nowhere. */}}
{{- range include "spegel-gossip.cleanupArgs" . | fromYamlArray }}
{{- if not (contains "$(ADDRESS)" .) }}{{ $args = append $args . }}{{ end }}
{{- end }}
{{- $container := dict "name" "cleanup" "image" (include "spegel-gossip.image" .) "imagePullPolicy" .Values.image.pullPolicy
  "args" $args "resources" .Values.resources "securityContext" (include "spegel-gossip.securityContext" . | fromYaml)
  "volumeMounts" (include "spegel-gossip.cleanupMounts" . | fromYamlArray) }}
{{- $pod := dict "nodeName" "<node>" "restartPolicy" "Never" "tolerations" (list (dict "operator" "Exists"))
  "containers" (list $container) "volumes" (include "spegel-gossip.cleanupVolumes" . | fromYamlArray) }}
{{- $pod = merge (include "spegel-gossip.podSpec" . | fromYaml) $pod }}
{{- $metadata := include "spegel-gossip.cleanupPodMetadata" (list . "cleanup") | fromYaml }}
{{- $job := dict "apiVersion" "batch/v1" "kind" "Job"
  "metadata" (dict "generateName" (printf "%s-cleanup-" (include "spegel-gossip.fullname" . | trunc 48)))
  "spec" (dict "ttlSecondsAfterFinished" 30 "template" (dict "metadata" $metadata "spec" $pod)) }}
{{- $yaml := include "spegel-gossip.unquotedYaml" $job }}
{{- $kubectl := print "kubectl --namespace=" (include "spegel-gossip.namespace" .) }}
{{- /* Without the tag, kubectl would take the text for JSON. */}}
{{- printf "echo '!!map %s' | %s create -f - -o name | xargs %s wait --for=condition=complete --timeout=2m" $yaml $kubectl $kubectl }}
{{- end }}
