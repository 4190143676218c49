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

{{/* A Job of the uninstall hook. Takes a dict of root, name, weight, deadline and args. */}}
{{- define "spegel-gossip.cleanupJob" }}
{{- $spec := include "spegel-gossip.cleanupJobSpec" . }}
{{- $name := printf "%s-cleanup-%s" (include "spegel-gossip.fullname" .root) .name }}
{{- /* `kubectl apply` cannot change a Job, so a changed one gets a new name, and the former one expires. */}}
{{- $name = printf "%s-%s" (trunc 54 $name) (sha256sum $spec | trunc 8) }}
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
    {{- if eq .name "wait" }}
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    {{- end }}
spec:
  ttlSecondsAfterFinished: 3600
  {{- $spec | nindent 2 }}
{{- end }}

{{- define "spegel-gossip.cleanupJobSpec" -}}
activeDeadlineSeconds: {{ .deadline }}
template:
  metadata:
    labels:
      {{- include "spegel-gossip.cleanupLabels" .root | nindent 6 }}
      app.kubernetes.io/component: {{ .name }}
  spec:
    automountServiceAccountToken: false
    enableServiceLinks: false
    restartPolicy: Never
    {{- with .root.Values.imagePullSecrets }}
    imagePullSecrets:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    containers:
      - name: {{ .name }}
        image: {{ include "spegel-gossip.image" .root | quote }}
        imagePullPolicy: {{ .root.Values.image.pullPolicy | quote }}
        args:
          {{- toYaml .args | nindent 10 }}
        {{- if eq .name "wait" }}
        env:
          - name: SPEGEL_GOSSIP_CLEANUP_LENIENT
            value: "true"
        {{- end }}
        resources:
          {{- toYaml .root.Values.resources | nindent 10 }}
        securityContext:
          {{- include "spegel-gossip.nonRootSecurityContext" .root | nindent 10 }}
    {{- include "spegel-gossip.cleanupJobPlacement" .root | nindent 4 }}
{{- end }}
