# Rendered from deploy/chart by scripts/make manifests. Reverts the mirror's changes on every node (docs/tasks/uninstall.md).
---
# Source: spegel-gossip/templates/cleanup.yaml
# In a namespace that denies all traffic by default, the Job would otherwise not learn that the nodes are clean.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: "spegel-gossip-cleanup"
      app.kubernetes.io/instance: "spegel-gossip"
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: "spegel-gossip-cleanup"
              app.kubernetes.io/instance: "spegel-gossip"
      ports:
        - port: 21503
          protocol: TCP
  # The nodes' pods, the API server, which has no selector, and DNS, whose pods may listen on any port.
  egress:
    - ports:
        - protocol: TCP
        - protocol: UDP
---
# Source: spegel-gossip/templates/cleanup.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: spegel-gossip/templates/cleanup.yaml
# `kubectl apply` may create these hooks beside the mirror, so the cleanup waits until the mirror's DaemonSet is gone.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: ["spegel-gossip", "spegel-gossip-cleanup"]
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
    resourceNames: ["spegel-gossip-cleanup-wait"]
    verbs: [get, patch]
---
# Source: spegel-gossip/templates/cleanup.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: "spegel-gossip-cleanup"
subjects:
  - kind: ServiceAccount
    name: "spegel-gossip-cleanup"
    namespace: "spegel-gossip"
---
# Source: spegel-gossip/templates/cleanup.yaml
# These hooks run after the release is deleted, so that no mirror restores its entries. Helm waits for the Job, and the
# Job waits for the DaemonSet's pods through this Service, so that it also works without API access.
apiVersion: v1
kind: Service
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: "spegel-gossip-cleanup"
    app.kubernetes.io/instance: "spegel-gossip"
    app.kubernetes.io/component: node
  ports:
    - name: done
      port: 21503
      protocol: TCP
---
# Source: spegel-gossip/templates/cleanup.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "spegel-gossip-cleanup"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Argo CD waits until every hook is healthy. With a rolling update that needs a ready pod on every node, even a dead one.
  updateStrategy:
    type: OnDelete
  # The controller retries a refused pod when the other pods become available. Its own back-off can reach 16 minutes.
  minReadySeconds: 45
  selector:
    matchLabels:
      app.kubernetes.io/name: "spegel-gossip-cleanup"
      app.kubernetes.io/instance: "spegel-gossip"
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: spegel-gossip
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: spegel-gossip-cleanup
        app.kubernetes.io/version: 0.21.0
        helm.sh/chart: spegel-gossip-0.21.0
    spec:
      serviceAccountName: "spegel-gossip-cleanup"
      automountServiceAccountToken: true
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 5
      containers:
        - name: cleanup
          image: "ghcr.io/spegel-gossip/spegel-gossip:0.21.0"
          imagePullPolicy: "IfNotPresent"
          args:
            - cleanup
            - node
            - --answer=[$(ADDRESS)]:21503
            - "--hosts-dir=/var/snap/microk8s/current/args/certs.d"
            - --registry-listen=127.0.0.1:21500
            - "--state-dir=/var/lib/spegel-gossip"
            - --remove-content
          env:
            - name: SPEGEL_GOSSIP_CLEANUP_AFTER
              value: "spegel-gossip/spegel-gossip"
            # If a quota has no room for the last Job's pod, one of these pods does its work.
            - name: SPEGEL_GOSSIP_CLEANUP_STAND_IN
              value: "--nodes=spegel-gossip-cleanup.spegel-gossip.svc.cluster.local.:21503 --timeout=120s"
            - name: SPEGEL_GOSSIP_CLEANUP_LENIENT
              value: "true"
            - name: SPEGEL_GOSSIP_CLEANUP_PODS
              value: "spegel-gossip/app.kubernetes.io/instance=spegel-gossip,app.kubernetes.io/component=node"
            - name: SPEGEL_GOSSIP_CLEANUP_HOOKS
              value: "spegel-gossip/spegel-gossip-cleanup/spegel-gossip-cleanup-wait"
            - name: SPEGEL_GOSSIP_CLEANUP_EVENT_FOR
              value: "spegel-gossip/spegel-gossip-cleanup"
            - name: SPEGEL_GOSSIP_CLEANUP_REMEDY
              value: "echo '!!map {apiVersion: batch/v1,kind: Job,metadata: {generateName: spegel-gossip-cleanup-},spec: {template: {metadata: {labels: {app.kubernetes.io/component: cleanup,app.kubernetes.io/instance: spegel-gossip,app.kubernetes.io/managed-by: Helm,app.kubernetes.io/name: spegel-gossip-cleanup,app.kubernetes.io/version: !!str 0.21.0,helm.sh/chart: spegel-gossip-0.21.0}},spec: {containers: [{args: [cleanup,node,--remove-content,--containerd-address=/var/snap/microk8s/common/run/containerd.sock,--hosts-dir=/var/snap/microk8s/current/args/certs.d,--registry-listen=127.0.0.1:21500,--state-dir=/var/lib/spegel-gossip],image: ghcr.io/spegel-gossip/spegel-gossip:0.21.0,imagePullPolicy: IfNotPresent,name: cleanup,resources: {limits: {memory: !!str 384Mi},requests: {cpu: !!str 100m,memory: !!str 128Mi}},securityContext: {allowPrivilegeEscalation: false,capabilities: {drop: [ALL]},readOnlyRootFilesystem: true,runAsGroup: 0,runAsUser: 0,seccompProfile: {type: RuntimeDefault}},volumeMounts: [{mountPath: /var/snap/microk8s/current/args/certs.d,name: hosts},{mountPath: /var/snap/microk8s/common/run,name: containerd},{mountPath: /host/var/snap/microk8s/current/args,name: containerd-config,readOnly: true},{mountPath: /host/etc/containerd/conf.d,name: containerd-drop-ins,readOnly: true},{mountPath: /var/lib/spegel-gossip,name: state}]}],enableServiceLinks: false,nodeName: <node>,restartPolicy: Never,tolerations: [{operator: Exists}],volumes: [{hostPath: {path: /var/lib/spegel-gossip,type: DirectoryOrCreate},name: state},{hostPath: {path: /var/snap/microk8s/current/args/certs.d,type: DirectoryOrCreate},name: hosts},{hostPath: {path: /var/snap/microk8s/current/args,type: DirectoryOrCreate},name: containerd-config},{hostPath: {path: /etc/containerd/conf.d,type: DirectoryOrCreate},name: containerd-drop-ins},{hostPath: {path: /var/snap/microk8s/common/run,type: DirectoryOrCreate},name: containerd}]}},ttlSecondsAfterFinished: 30}}' | kubectl --namespace=spegel-gossip create -f - -o name | xargs kubectl --namespace=spegel-gossip wait --for=condition=complete --timeout=2m"
            - name: SPEGEL_GOSSIP_CONTAINERD_ADDRESS
              value: "/var/snap/microk8s/common/run/containerd.sock"
            - name: ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
          resources:
            limits:
              memory: 384Mi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsGroup: 0
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: hosts
              mountPath: "/var/snap/microk8s/current/args/certs.d"
            # Mount the directory, because containerd recreates its socket on restart.
            - name: containerd
              mountPath: "/var/snap/microk8s/common/run"
            - name: containerd-config
              mountPath: "/host/var/snap/microk8s/current/args"
              readOnly: true
            - name: containerd-drop-ins
              mountPath: /host/etc/containerd/conf.d
              readOnly: true
            - name: state
              mountPath: "/var/lib/spegel-gossip"
      volumes:
        - name: state
          hostPath:
            path: "/var/lib/spegel-gossip"
            type: DirectoryOrCreate
        - name: hosts
          hostPath:
            path: "/var/snap/microk8s/current/args/certs.d"
            type: DirectoryOrCreate
        - name: containerd-config
          hostPath:
            path: "/var/snap/microk8s/current/args"
            type: DirectoryOrCreate
        - name: containerd-drop-ins
          hostPath:
            path: /etc/containerd/conf.d
            type: DirectoryOrCreate
        - name: containerd
          hostPath:
            path: "/var/snap/microk8s/common/run"
            # A release that was installed with the wrong socket path must still uninstall.
            type: DirectoryOrCreate
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
              - key: spegel-gossip/systemd
                operator: NotIn
                values:
                - "true"
---
# Source: spegel-gossip/templates/cleanup.yaml
# When a hook fails, Helm can leave the hooks before it behind. So the only hook that is meant to fail comes first: it
# checks that the image can be pulled. The last one reports unfinished nodes in its log and in an Event, and succeeds.
apiVersion: batch/v1
kind: Job
metadata:
  name: "spegel-gossip-cleanup-pull"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  ttlSecondsAfterFinished: 3600
  activeDeadlineSeconds: 120
  template:
    metadata:
      labels:
        app.kubernetes.io/component: pull
        app.kubernetes.io/instance: spegel-gossip
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: spegel-gossip-cleanup
        app.kubernetes.io/version: 0.21.0
        helm.sh/chart: spegel-gossip-0.21.0
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      # Otherwise a deleted pod stays on a node that is down, and its Job never ends.
      terminationGracePeriodSeconds: 0
      containers:
        - name: pull
          image: "ghcr.io/spegel-gossip/spegel-gossip:0.21.0"
          imagePullPolicy: "IfNotPresent"
          args:
            - --version
          resources:
            limits:
              memory: 384Mi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - preference:
              matchExpressions:
              - key: kubernetes.io/os
                operator: In
                values:
                - linux
            weight: 100
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
              - key: spegel-gossip/systemd
                operator: NotIn
                values:
                - "true"
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - key: node-role.kubernetes.io/control-plane
        operator: Exists
      - key: CriticalAddonsOnly
        operator: Exists
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 0
---
# Source: spegel-gossip/templates/cleanup.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: "spegel-gossip-cleanup-wait"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: cleanup
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip-cleanup
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  ttlSecondsAfterFinished: 3600
  activeDeadlineSeconds: 240
  # Only an indexed Job can be completed without a pod, for which a quota may have no room.
  completionMode: Indexed
  completions: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/component: wait
        app.kubernetes.io/instance: spegel-gossip
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: spegel-gossip-cleanup
        app.kubernetes.io/version: 0.21.0
        helm.sh/chart: spegel-gossip-0.21.0
    spec:
      serviceAccountName: "spegel-gossip-cleanup"
      automountServiceAccountToken: true
      enableServiceLinks: false
      restartPolicy: Never
      # Otherwise a deleted pod stays on a node that is down, and its Job never ends.
      terminationGracePeriodSeconds: 0
      containers:
        - name: wait
          image: "ghcr.io/spegel-gossip/spegel-gossip:0.21.0"
          imagePullPolicy: "IfNotPresent"
          args:
            - cleanup
            - wait
            - --nodes=spegel-gossip-cleanup.spegel-gossip.svc.cluster.local.:21503
            - --timeout=120s
          env:
            - name: SPEGEL_GOSSIP_CLEANUP_LENIENT
              value: "true"
            - name: SPEGEL_GOSSIP_CLEANUP_PODS
              value: "spegel-gossip/app.kubernetes.io/instance=spegel-gossip,app.kubernetes.io/component=node"
            - name: SPEGEL_GOSSIP_CLEANUP_HOOKS
              value: "spegel-gossip/spegel-gossip-cleanup/spegel-gossip-cleanup-wait"
            - name: SPEGEL_GOSSIP_CLEANUP_EVENT_FOR
              value: "spegel-gossip/spegel-gossip-cleanup"
            - name: SPEGEL_GOSSIP_CLEANUP_REMEDY
              value: "echo '!!map {apiVersion: batch/v1,kind: Job,metadata: {generateName: spegel-gossip-cleanup-},spec: {template: {metadata: {labels: {app.kubernetes.io/component: cleanup,app.kubernetes.io/instance: spegel-gossip,app.kubernetes.io/managed-by: Helm,app.kubernetes.io/name: spegel-gossip-cleanup,app.kubernetes.io/version: !!str 0.21.0,helm.sh/chart: spegel-gossip-0.21.0}},spec: {containers: [{args: [cleanup,node,--remove-content,--containerd-address=/var/snap/microk8s/common/run/containerd.sock,--hosts-dir=/var/snap/microk8s/current/args/certs.d,--registry-listen=127.0.0.1:21500,--state-dir=/var/lib/spegel-gossip],image: ghcr.io/spegel-gossip/spegel-gossip:0.21.0,imagePullPolicy: IfNotPresent,name: cleanup,resources: {limits: {memory: !!str 384Mi},requests: {cpu: !!str 100m,memory: !!str 128Mi}},securityContext: {allowPrivilegeEscalation: false,capabilities: {drop: [ALL]},readOnlyRootFilesystem: true,runAsGroup: 0,runAsUser: 0,seccompProfile: {type: RuntimeDefault}},volumeMounts: [{mountPath: /var/snap/microk8s/current/args/certs.d,name: hosts},{mountPath: /var/snap/microk8s/common/run,name: containerd},{mountPath: /host/var/snap/microk8s/current/args,name: containerd-config,readOnly: true},{mountPath: /host/etc/containerd/conf.d,name: containerd-drop-ins,readOnly: true},{mountPath: /var/lib/spegel-gossip,name: state}]}],enableServiceLinks: false,nodeName: <node>,restartPolicy: Never,tolerations: [{operator: Exists}],volumes: [{hostPath: {path: /var/lib/spegel-gossip,type: DirectoryOrCreate},name: state},{hostPath: {path: /var/snap/microk8s/current/args/certs.d,type: DirectoryOrCreate},name: hosts},{hostPath: {path: /var/snap/microk8s/current/args,type: DirectoryOrCreate},name: containerd-config},{hostPath: {path: /etc/containerd/conf.d,type: DirectoryOrCreate},name: containerd-drop-ins},{hostPath: {path: /var/snap/microk8s/common/run,type: DirectoryOrCreate},name: containerd}]}},ttlSecondsAfterFinished: 30}}' | kubectl --namespace=spegel-gossip create -f - -o name | xargs kubectl --namespace=spegel-gossip wait --for=condition=complete --timeout=2m"
          resources:
            limits:
              memory: 384Mi
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - preference:
              matchExpressions:
              - key: kubernetes.io/os
                operator: In
                values:
                - linux
            weight: 100
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
              - key: spegel-gossip/systemd
                operator: NotIn
                values:
                - "true"
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - key: node-role.kubernetes.io/control-plane
        operator: Exists
      - key: CriticalAddonsOnly
        operator: Exists
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 0
