{{- define "spegel-gossip.cleanupJob" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ printf "%s-cleanup-%s" (include "spegel-gossip.fullname" .root) .name | quote }}
  namespace: {{ include "spegel-gossip.namespace" .root | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list .root .labels dict) | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: {{ .weight | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    {{- if eq .name "wait" }}
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    {{- end }}
spec:
  activeDeadlineSeconds: {{ .deadline }}
  template:
    metadata:
      labels:
        {{- include "spegel-gossip.cleanupLabels" .root | nindent 8 }}
        app.kubernetes.io/component: {{ .name }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      {{- with .root.Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ .name }}
          image: {{ include "spegel-gossip.image" .root | quote }}
          imagePullPolicy: {{ .root.Values.image.pullPolicy | quote }}
          args:
            {{- toYaml .args | nindent 12 }}
          {{- if eq .name "wait" }}
          env:
            - name: SPEGEL_GOSSIP_CLEANUP_LENIENT
              value: "true"
          {{- end }}
          resources:
            {{- toYaml .root.Values.resources | nindent 12 }}
          securityContext:
            {{- include "spegel-gossip.nonRootSecurityContext" .root | nindent 12 }}
      {{- include "spegel-gossip.cleanupJobPlacement" .root | nindent 6 }}
{{- end }}

{{- if .Values.cleanup.enabled }}
{{- $name := printf "%s-cleanup" (include "spegel-gossip.fullname" .) }}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $labels := include "spegel-gossip.cleanupLabels" . | fromYaml | merge (dict "app.kubernetes.io/component" "cleanup") }}
{{- $undo := include "spegel-gossip.undoHistory" (list . (include "spegel-gossip.hostsHistory" .)) | fromYaml }}
{{- $timeout := .Values.cleanup.timeoutSeconds | default 120 | int }}
{{- $pullTimeout := 60 }}
{{- $nodes := printf "--nodes=%s.%s.svc.%s:%v" $name $namespace .Values.clusterDomain .Values.service.cleanup.port }}
{{- $wait := list "cleanup" "wait" $nodes (printf "--timeout=%d" $timeout) }}
# When a hook fails, Helm can leave the hooks before it behind. So the only hook that is meant to fail comes first: it
# checks that the image can be pulled. The last one reports unfinished nodes in its log, and succeeds.
{{- include "spegel-gossip.cleanupJob" (dict "root" . "labels" $labels "name" "pull" "weight" -2 "deadline" $pullTimeout "args" (list "--version")) }}
---
{{- with include "spegel-gossip.priorityQuotaSpec" . }}
# The release's own quota is already deleted when the hooks run.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ $name | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list $ $labels dict) | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- . | nindent 2 }}
---
{{- end }}
# These hooks run after the release is deleted, so that no mirror restores its entries. Helm waits for the Job, and the
# Job waits for the DaemonSet's pods through this Service, without API access.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . $labels dict) | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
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
  name: {{ $name | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . $labels dict) | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 100%
  selector:
    matchLabels:
      {{- include "spegel-gossip.cleanupLabels" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        {{- include "spegel-gossip.cleanupLabels" . | nindent 8 }}
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- /* Do not preempt workloads on a node where no mirror has just made room. */}}
      {{- if include "spegel-gossip.mirrorCoversCleanup" . }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- end }}
      terminationGracePeriodSeconds: 5
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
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
            {{- if .Values.spegelGossip.containerdMirrorAdd }}
            {{- include "spegel-gossip.hostsArgs" . | nindent 12 }}
            {{- else }}
            - --keep-hosts
            {{- end }}
            - {{ printf "--state-dir=%s" .Values.spegelGossip.persistence.hostPath | quote }}
            {{- if .Values.cleanup.removeState }}
            - --remove-state
            {{- end }}
          env:
            # Set by environment, because older images reject flags that they do not know.
            - name: SPEGEL_GOSSIP_REMOVE_CONTENT
              value: "true"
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
            {{- if .Values.spegelGossip.containerdMirrorAdd }}
            {{- include "spegel-gossip.hostsMounts" . | nindent 12 }}
            {{- end }}
            {{- include "spegel-gossip.containerdMounts" (list . .Values.spegelGossip.containerdConfigPathLink) | nindent 12 }}
            - name: state
              mountPath: {{ .Values.spegelGossip.persistence.hostPath | quote }}
      volumes:
        {{- include "spegel-gossip.nodeVolumes" . | nindent 8 }}
        - name: containerd
          hostPath:
            path: {{ dir .Values.spegelGossip.containerdSock | quote }}
            # A release that was installed with the wrong socket path must still uninstall.
            type: DirectoryOrCreate
        {{- with $undo.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- $selector := include "spegel-gossip.cleanupNodeSelector" . | fromYaml }}
      {{- include "spegel-gossip.placement" (dict "nodeSelector" $selector "tolerations" (list (dict "operator" "Exists"))) | nindent 6 }}
---
{{- include "spegel-gossip.cleanupJob" (dict "root" . "labels" $labels "name" "wait" "weight" 1 "deadline" (add $timeout $pullTimeout) "args" $wait) }}
{{- end }}
