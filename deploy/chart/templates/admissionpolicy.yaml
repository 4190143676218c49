{{- include "spegel-gossip.restoreSections" . -}}
{{- $taint := include "spegel-gossip.startupTaint" . }}
{{- if and $taint (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $name := include "spegel-gossip.clusterScopedName" . }}
{{- $prefix := printf "system:serviceaccount:%s:" (include "spegel-gossip.namespace" .) }}
{{- $users := list (print $prefix (include "spegel-gossip.serviceAccountName" .)) }}
{{- if .Values.startupTaint.addToNewNodes }}{{ $users = append $users (print $prefix (include "spegel-gossip.newNodesName" .)) }}{{ end }}
# RBAC can only grant `patch` on whole Nodes. This policy narrows it to removing the startup taint.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes]
  matchConditions:
    - name: from-the-mirror
      expression: {{ printf "request.userInfo.username in %s" (toJson $users) | quote }}
  validations:
    - message: spegel-gossip may only remove its startup taint
      expression: >-
        object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != {{ $taint | quote }})
        {{- range list "labels" "annotations" "finalizers" "ownerReferences" }}
        && object.metadata.?{{ . }} == oldObject.metadata.?{{ . }}
        {{- end }}
        {{- range list "unschedulable" "podCIDRs" "providerID" "configSource" }}
        && object.spec.?{{ . }} == oldObject.spec.?{{ . }}
        {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "spegel-gossip.labels" (list . dict dict) | nindent 4 }}
spec:
  policyName: {{ $name | quote }}
  validationActions: [Deny]
{{- end }}
