{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.startupTaint.addToNewNodes }}
{{- $taint := include "spegel-gossip.startupTaint" . }}
{{- $name := include "spegel-gossip.newNodesName" . }}
{{- $lease := include "spegel-gossip.taintLeaseName" . }}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $selector := include "spegel-gossip.cleanupLabels" . | fromYaml | merge (dict "app.kubernetes.io/component" "cleanup" "spegel-gossip/policy" (sha256sum $name | trunc 8)) }}
# The policy in newnodes.yaml adds the taint only while this pod renews its lease. The lease is also an account, with which
# the pod frees the joining nodes after these objects are deleted.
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
  # RBAC lets the pod give its lease only rights that it has itself.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch, patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  - apiGroups: [spegel-gossip]
    resources: [timeslots]
    verbs: [use]
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterroles, clusterrolebindings]
    resourceNames: [{{ $lease | quote }}]
    verbs: [get, create, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
  namespace: {{ $namespace | quote }}
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [{{ include "spegel-gossip.fullname" . | quote }}]
    verbs: [get]
  # Some clusters let only those set an object's owner who may delete the object.
  - apiGroups: [""]
    resources: [serviceaccounts]
    resourceNames: [{{ $lease | quote }}]
    verbs: [create, patch, delete]
  - apiGroups: [""]
    resources: [serviceaccounts/token]
    resourceNames: [{{ $lease | quote }}]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "spegel-gossip.taintRemoverMetadata" . | nindent 2 }}
  namespace: {{ $namespace | quote }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $name | quote }}
    namespace: {{ $namespace | quote }}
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
      {{- include "spegel-gossip.podMetadata" (list . $selector (dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "true")) | nindent 6 }}
    spec:
      # As with the mirror, so that it needs no network plugin, and has the same route to the API server.
      hostNetwork: {{ .Values.hostNetwork }}
      serviceAccountName: {{ $name | quote }}
      {{- include "spegel-gossip.podSpec" . | nindent 6 }}
      # It usually needs 5 s, but hundreds of nodes may be joining. A namespace's deletion can wait for half of this.
      terminationGracePeriodSeconds: 60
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
            - {{ printf "--daemonset=%s" (include "spegel-gossip.fullname" .) | quote }}
          {{- if or .Values.startupTaint.timeoutSeconds .Values.extraEnv }}
          env:
            {{- with .Values.startupTaint.timeoutSeconds }}
            - name: SPEGEL_GOSSIP_STARTUP_TAINT_TIMEOUT
              value: {{ int . }}s
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
          resources:
            {{- .Values.startupTaint.resources | default .Values.resources | toYaml | nindent 12 }}
          securityContext:
            {{- include "spegel-gossip.nonRootSecurityContext" . | nindent 12 }}
      {{- $placement := include "spegel-gossip.cleanupJobPlacement" . | fromYaml }}
      {{- $_ := set $placement "tolerations" (append $placement.tolerations (dict "key" $taint "operator" "Exists")) }}
      {{- toYaml $placement | nindent 6 }}
{{- end }}
