{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.startupTaint.addToNewNodes }}
{{- $taint := include "spegel-gossip.startupTaint" . }}
{{- $name := include "spegel-gossip.newNodesName" . }}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $selector := include "spegel-gossip.cleanupLabels" . | fromYaml | merge (dict "app.kubernetes.io/component" "cleanup" "spegel-gossip/policy" (sha256sum $name | trunc 8)) }}
# These objects outlast the policy in newnodes.yaml, whether an upgrade, a rollback or an uninstall deletes it. Their pod
# then removes the taint from the nodes that were just joining, and deletes them.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
  namespace: {{ $namespace | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch, patch]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingadmissionpolicybindings]
    resourceNames: [{{ $name | quote }}]
    verbs: [get]
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: [{{ $name | quote }}]
    verbs: [delete]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterroles]
    resourceNames: [{{ $name | quote }}]
    verbs: [get, delete]
  # To set their owner. Some clusters allow that only to those who may delete them.
  - apiGroups: ["", rbac.authorization.k8s.io]
    resources: [serviceaccounts, clusterrolebindings]
    resourceNames: [{{ $name | quote }}]
    verbs: [patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $name | quote }}
    namespace: {{ $namespace | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
  namespace: {{ $namespace | quote }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml $selector | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      # As with the mirror, so that it needs no network plugin, and has the same route to the API server.
      hostNetwork: {{ .Values.hostNetwork }}
      serviceAccountName: {{ $name | quote }}
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: remover
          image: {{ include "spegel-gossip.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - cleanup
            - taint
            - {{ printf "--taint=%s" $taint | quote }}
            - {{ printf "--name=%s" $name | quote }}
            - {{ printf "--namespace=%s" $namespace | quote }}
          {{- with .Values.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          resources:
            {{- .Values.startupTaint.resources | default .Values.resources | toYaml | nindent 12 }}
          securityContext:
            {{- include "spegel-gossip.nonRootSecurityContext" . | nindent 12 }}
      {{- $placement := include "spegel-gossip.cleanupJobPlacement" . | fromYaml }}
      {{- $_ := set $placement "tolerations" (append $placement.tolerations (dict "key" $taint "operator" "Exists")) }}
      {{- toYaml $placement | nindent 6 }}
{{- end }}
