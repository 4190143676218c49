{{- include "spegel-gossip.restoreSections" . -}}
{{- if .Values.cleanup.enabled }}
{{- $name := printf "%s-cleanup" (include "spegel-gossip.fullname" .) }}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $awaitsDeletion := not .Values.cleanup.whileInstalled }}
{{- $isPlain := include "spegel-gossip.isPlainRender" . | empty | not }}
{{- $account := include "spegel-gossip.cleanupAccount" . }}
{{- $undo := include "spegel-gossip.undoHistory" (list . (include "spegel-gossip.hostsHistory" .)) | fromYaml }}
{{- $timeout := .Values.cleanup.timeoutSeconds | default 120 | int }}
{{- /* Kubernetes takes up to a minute to notice that a pod's node is down, and then starts the pod on another. */}}
{{- $pullTimeout := 120 }}
{{- $nodes := printf "--nodes=%s.%s.svc.%s:%v" $name $namespace .Values.clusterDomain .Values.service.cleanup.port }}
{{- $waitOptions := list $nodes (printf "--timeout=%ds" $timeout) }}
{{- $wait := dict "root" . "name" "wait" "weight" 1 "deadline" (add $timeout $pullTimeout) "args" (concat (list "cleanup" "wait") $waitOptions) }}
{{- $waitName := include "spegel-gossip.cleanupJobName" $wait }}
# When a hook fails, Helm can leave the hooks before it behind. So the only hook that is meant to fail comes first: it
# checks that the image can be pulled. The last one reports unfinished nodes in its log and in an Event, and succeeds.
{{- include "spegel-gossip.cleanupJob" (dict "root" . "name" "pull" "weight" -2 "deadline" $pullTimeout "args" (list "--version")) }}
---
{{- with include "spegel-gossip.priorityQuotaSpec" . }}
# The release's own quota is already deleted when the hooks run.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ -1) | nindent 2 }}
spec:
  {{- . | nindent 2 }}
---
{{- end }}
{{- if .Values.cleanup.networkPolicy }}
# In a namespace that denies all traffic by default, the Job would otherwise not learn that the nodes are clean.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ -1) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "spegel-gossip.cleanupLabels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "spegel-gossip.cleanupLabels" . | nindent 14 }}
      ports:
        - port: {{ .Values.service.cleanup.port }}
          protocol: TCP
  # The nodes' pods, the API server, which has no selector, and DNS, whose pods may listen on any port.
  egress:
    - ports:
        - protocol: TCP
        - protocol: UDP
---
{{- end }}
{{- if $awaitsDeletion }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ -1) | nindent 2 }}
---
{{- end }}
# `kubectl apply` may create these hooks beside the mirror, so the cleanup waits until the mirror's DaemonSet is gone.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ -1) | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [{{ include "spegel-gossip.fullname" . | quote }}, {{ $name | quote }}]
    verbs: [get]
  # To name the nodes that are down.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, list]
  # To finish within a full quota. A patch cannot change what a Job runs.
  - apiGroups: [batch]
    resources: [jobs]
    resourceNames: [{{ $waitName | quote }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ -1) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ $account | quote }}
    namespace: {{ $namespace | quote }}
---
{{- end }}
# These hooks run after the release is deleted, so that no mirror restores its entries. Helm waits for the Job, and the
# Job waits for the DaemonSet's pods through this Service, so that it also works without API access.
apiVersion: v1
kind: Service
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ 0) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "spegel-gossip.cleanupLabels" . | nindent 4 }}
    app.kubernetes.io/component: node
  ports:
    - name: done
      port: {{ .Values.service.cleanup.port }}
      protocol: TCP
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "spegel-gossip.cleanupMetadata" (list $ 0) | nindent 2 }}
spec:
  # Argo CD waits until every hook is healthy. With a rolling update that needs a ready pod on every node, even a dead one.
  updateStrategy:
    type: OnDelete
  # The controller retries a refused pod when the other pods become available. Its own back-off can reach 16 minutes.
  minReadySeconds: 45
  selector:
    matchLabels:
      {{- include "spegel-gossip.cleanupLabels" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      {{- include "spegel-gossip.cleanupPodMetadata" (list . "node") | nindent 6 }}
    spec:
      {{- if $awaitsDeletion }}
      serviceAccountName: {{ $account | quote }}
      {{- end }}
      automountServiceAccountToken: {{ not (empty $awaitsDeletion) }}
      {{- include "spegel-gossip.podSpec" . | nindent 6 }}
      {{- /* Do not preempt workloads on a node where no mirror has just made room. */}}
      {{- if include "spegel-gossip.mirrorCoversCleanup" . }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- end }}
      terminationGracePeriodSeconds: 5
      {{- with $undo.initContainers }}
      initContainers:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: cleanup
          image: {{ include "spegel-gossip.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
          args:
            - cleanup
            - node
            - --answer=[$(ADDRESS)]:{{ .Values.service.cleanup.port }}
            {{- include "spegel-gossip.cleanupArgs" . | trim | nindent 12 }}
            - --remove-content
            {{- if .Values.cleanup.whileInstalled }}
            - --keep-declarations
            {{- end }}
          env:
            {{- if not .Values.cleanup.whileInstalled }}
            - name: SPEGEL_GOSSIP_CLEANUP_AFTER
              {{- if $isPlain }}
              value: {{ printf "%s/%s" $namespace (include "spegel-gossip.fullname" .) | quote }}
              {{- else }}
              valueFrom:
                configMapKeyRef:
                  name: {{ printf "%s-installed" (include "spegel-gossip.fullname" .) | quote }}
                  key: daemonset
                  optional: true
              {{- end }}
            # If a quota has no room for the last Job's pod, one of these pods does its work.
            - name: SPEGEL_GOSSIP_CLEANUP_STAND_IN
              value: {{ join " " $waitOptions | quote }}
            {{- include "spegel-gossip.cleanupWaitEnv" (list . $waitName) | nindent 12 }}
            {{- end }}
            - name: SPEGEL_GOSSIP_CONTAINERD_ADDRESS
              value: {{ .Values.spegelGossip.containerdSock | quote }}
            {{- with .Values.spegelGossip.containerdNamespace }}
            - name: SPEGEL_GOSSIP_CONTAINERD_NAMESPACE
              value: {{ . | quote }}
            {{- end }}
            - name: ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "spegel-gossip.securityContext" . | nindent 12 }}
          volumeMounts:
            {{- include "spegel-gossip.cleanupMounts" . | trim | nindent 12 }}
      volumes:
        {{- include "spegel-gossip.cleanupVolumes" . | trim | nindent 8 }}
        {{- with $undo.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- $selector := include "spegel-gossip.cleanupNodeSelector" . | fromYaml }}
      {{- include "spegel-gossip.placement" (dict "nodeSelector" $selector "tolerations" (list (dict "operator" "Exists"))) | nindent 6 }}
---
{{- include "spegel-gossip.cleanupJob" $wait }}
{{- end }}
