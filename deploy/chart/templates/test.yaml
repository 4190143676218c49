{{- include "spegel-gossip.restoreSections" . -}}
{{- /* `helm test` needs a Helm release, and `kubectl apply` cannot apply this Pod twice. */}}
{{- if not (include "spegel-gossip.isPlainRender" .) }}
# `helm test` asks the mirror on one node, through its admin socket, to check the whole cluster and to run test pulls.
{{- $stateDir := .Values.spegelGossip.persistence.hostPath }}
{{- /* A distinct name keeps this pod out of the mirror's Services and DaemonSet. */}}
{{- $labels := dict "app.kubernetes.io/name" (printf "%s-test" (include "spegel-gossip.name" .)) "app.kubernetes.io/component" "test" }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ printf "%s-test" (include "spegel-gossip.fullname" .) | quote }}
  namespace: {{ include "spegel-gossip.namespace" . | quote }}
  {{- /* `helm test --logs` needs the pod after it has finished. */}}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- include "spegel-gossip.podMetadata" (list . $labels $hook) | nindent 2 }}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "spegel-gossip.podSpec" . | nindent 2 }}
  containers:
    - name: doctor
      image: {{ include "spegel-gossip.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy | quote }}
      args: [doctor, --cluster, --pull]
      env:
        - name: SPEGEL_GOSSIP_STATE_DIR
          value: {{ $stateDir | quote }}
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        {{- include "spegel-gossip.securityContext" . | nindent 8 }}
      volumeMounts:
        - name: state
          mountPath: {{ $stateDir | quote }}
          readOnly: true
  volumes:
    - name: state
      hostPath:
        path: {{ $stateDir | quote }}
        type: DirectoryOrCreate
  {{- include "spegel-gossip.liveNodePlacement" (list . .Values.nodeSelector .Values.affinity) | nindent 2 }}
{{- end }}
