{{- if .Values.cleanup.enabled }}
{{- $name := printf "%s-cleanup" (include "spegel-gossip.fullname" .) }}
{{- $namespace := include "spegel-gossip.namespace" . }}
{{- $labels := include "spegel-gossip.cleanupLabels" . | fromYaml | merge (dict "app.kubernetes.io/component" "cleanup") }}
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
      priorityClassName: {{ .Values.priorityClassName | quote }}
      terminationGracePeriodSeconds: 5
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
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
      {{- include "spegel-gossip.placement" . | nindent 6 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ printf "%s-wait" $name | quote }}
  namespace: {{ $namespace | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . $labels dict) | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "spegel-gossip.cleanupLabels" . | nindent 8 }}
        app.kubernetes.io/component: wait
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: wait
          image: {{ include "spegel-gossip.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
          args:
            - cleanup
            - wait
            - {{ printf "--nodes=%s.%s.svc.%s:%v" $name $namespace .Values.clusterDomain .Values.service.cleanup.port | quote }}
            - --timeout={{ .Values.cleanup.timeoutSeconds }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "spegel-gossip.nonRootSecurityContext" . | nindent 12 }}
      nodeSelector:
        {{- toYaml .Values.nodeSelector | nindent 8 }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
