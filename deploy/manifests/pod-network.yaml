# Rendered from deploy/chart by scripts/make manifests. Unless this file comes from a published release, replace the
# image with your own (docs/install/helm.md#without-helm). Create the Secret first:
#   kubectl create namespace spegel-gossip
#   kubectl -n spegel-gossip create secret generic spegel-gossip-key --from-literal=key="$(openssl rand -base64 32)"
---
# Source: spegel-gossip/templates/namespace.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    pod-security.kubernetes.io/enforce: privileged
  annotations:
    # The uninstall's hooks run in this namespace, after the release's objects are deleted.
    helm.sh/resource-policy: keep
---
# Source: spegel-gossip/templates/networkpolicy.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "spegel-gossip"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: "spegel-gossip"
      app.kubernetes.io/instance: "spegel-gossip"
  policyTypes: [Ingress, Egress]
  # Port 21500, the registry, needs no rule: traffic from the pod's own node is always allowed.
  ingress:
    # Gossip and directory (UDP), transfers between nodes (TCP). A second port is for the pods that an upgrade replaces.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: "spegel-gossip"
              app.kubernetes.io/instance: "spegel-gossip"
      ports:
        - port: 21501
          protocol: UDP
        - port: 21501
          protocol: TCP
  egress:
    # The same traffic between mirrors, outbound.
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: "spegel-gossip"
              app.kubernetes.io/instance: "spegel-gossip"
      ports:
        - port: 21501
          protocol: UDP
        - port: 21501
          protocol: TCP
    # Probes that tell whether a registry is down.
    - ports:
        - protocol: TCP
    # 53: DNS.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
---
# Source: spegel-gossip/templates/serviceaccount.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "spegel-gossip"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
automountServiceAccountToken: false
---
# Source: spegel-gossip/templates/installed.yaml
# A cleanup pod that finds this ConfigMap waits until the DaemonSet is gone. A real uninstall deletes it before the hooks
# run, so their pods need no access to the API server.
apiVersion: v1
kind: ConfigMap
metadata:
  name: "spegel-gossip-installed"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
data:
  daemonset: "spegel-gossip/spegel-gossip"
---
# Source: spegel-gossip/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  # This name resolves to all mirror pods, which are the seeds for a joining node.
  name: "spegel-gossip-bootstrap"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
spec:
  clusterIP: None
  # A node must find its peers before it is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: "spegel-gossip"
    app.kubernetes.io/instance: "spegel-gossip"
  ports:
    # Used only for SRV records. Peers connect to each other directly, over UDP and TCP.
    - name: peers-udp
      port: 21501
      targetPort: peers-udp
      protocol: UDP
---
# Source: spegel-gossip/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: "spegel-gossip"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/part-of: metrics
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: "spegel-gossip"
    app.kubernetes.io/instance: "spegel-gossip"
  ports:
    - name: status
      port: 21502
      targetPort: status
      protocol: TCP
---
# Source: spegel-gossip/templates/daemonset.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: "spegel-gossip"
  namespace: "spegel-gossip"
  labels:
    app.kubernetes.io/component: mirror
    app.kubernetes.io/instance: spegel-gossip
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: spegel-gossip
    app.kubernetes.io/version: 0.21.0
    helm.sh/chart: spegel-gossip-0.21.0
  annotations:
    spegel-gossip/hosts-history: '{}'
spec:
  revisionHistoryLimit: 10
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: "spegel-gossip"
      app.kubernetes.io/instance: "spegel-gossip"
  template:
    metadata:
      labels:
        app.kubernetes.io/component: mirror
        app.kubernetes.io/instance: spegel-gossip
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: spegel-gossip
        app.kubernetes.io/version: 0.21.0
        helm.sh/chart: spegel-gossip-0.21.0
      annotations:
        kubectl.kubernetes.io/default-container: mirror
    spec:
      serviceAccountName: "spegel-gossip"
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 40
      containers:
        - name: mirror
          image: "ghcr.io/spegel-gossip/spegel-gossip:0.21.0"
          imagePullPolicy: "IfNotPresent"
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - run
            - --node-name=$(NODE_NAME)
            - --advertise-address=$(ADDRESS)
            - "--hosts-dir=/etc/containerd/certs.d"
            - --registry-listen=[$(ADDRESS)]:21500
            - --mirror-address=127.0.0.1:21500
            - --peer-listen=[$(ADDRESS)]:21501
            - --status-listen=[$(ADDRESS)]:21502
            - "--state-dir=/var/lib/spegel-gossip"
            - --cluster-key-file=/etc/spegel-gossip/key
            - "--discovery=dns"
            - "--seed-dns=spegel-gossip-bootstrap.spegel-gossip.svc.cluster.local."
            - "--zone=$(ZONE)"
            - "--containerd-address=/run/containerd/containerd.sock"
            - "--containerd-root=/var/lib/containerd"
            - --write-hosts
          env:
            # These let commands run by `kubectl exec` find the mirror and its files.
            - name: SPEGEL_GOSSIP_STATE_DIR
              value: "/var/lib/spegel-gossip"
            - name: SPEGEL_GOSSIP_HOSTS_DIR
              value: "/etc/containerd/certs.d"
            - name: SPEGEL_GOSSIP_CONTAINERD_ADDRESS
              value: "/run/containerd/containerd.sock"
            - name: SPEGEL_GOSSIP_MIRROR_ADDRESS
              value: 127.0.0.1:21500
            - name: SPEGEL_GOSSIP_HOST_ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            # Remedies then name the chart's values.
            - name: SPEGEL_GOSSIP_FROM_CHART
              value: "true"
            # For `kubectl port-forward`.
            - name: SPEGEL_GOSSIP_STATUS_LOOPBACK
              value: "true"
            # A node that is no longer selected gets no new pod that could remove the entries.
            - name: SPEGEL_GOSSIP_REMOVE_HOSTS_ON_EXIT
              value: "true"
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - name: registry
              containerPort: 21500
              protocol: TCP
              hostPort: 21500
              # Some network plugins ignore this, so the mirror also refuses clients outside its node.
              hostIP: 127.0.0.1
            - name: peers-udp
              containerPort: 21501
              protocol: UDP
            - name: status
              containerPort: 21502
              protocol: TCP
          readinessProbe:
            httpGet:
              path: /readyz
              port: status
            periodSeconds: 5
            timeoutSeconds: 3
          livenessProbe:
            httpGet:
              path: /livez
              port: status
            # Allow two minutes, so that a busy mirror is not restarted.
            initialDelaySeconds: 15
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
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
            - name: state
              mountPath: "/var/lib/spegel-gossip"
            # Mount the directory, because containerd recreates its socket on restart.
            - name: containerd
              mountPath: "/run/containerd"
            - name: containerd-config
              mountPath: "/host/etc/containerd"
              readOnly: true
            - name: later-hosts
              mountPath: /host/etc/docker/certs.d
              readOnly: true
            - name: content
              mountPath: "/var/lib/containerd/io.containerd.content.v1.content"
              readOnly: true
            
            - name: hosts
              mountPath: "/etc/containerd/certs.d"
            # Mount the directory, because the kubelet does not update single-file mounts.
            - name: key
              mountPath: /etc/spegel-gossip
              readOnly: true
      volumes:
        - name: state
          hostPath:
            path: "/var/lib/spegel-gossip"
            type: DirectoryOrCreate
        - name: hosts
          hostPath:
            path: "/etc/containerd/certs.d"
            type: DirectoryOrCreate
        - name: containerd-config
          hostPath:
            path: "/etc/containerd"
            type: DirectoryOrCreate
        - name: later-hosts
          hostPath:
            path: /etc/docker/certs.d
            type: DirectoryOrCreate
        - name: containerd
          hostPath:
            path: "/run/containerd"
            type: Directory
        - name: content
          hostPath:
            path: "/var/lib/containerd/io.containerd.content.v1.content"
            # A new node may not have pulled anything yet.
            type: DirectoryOrCreate
        - name: key
          projected:
            defaultMode: 0400
            sources:
              - secret:
                  name: "spegel-gossip-key"
                  items:
                    - key: "key"
                      path: key
              # A key rotation creates this Secret, whose entry `key` then replaces the file above.
              - secret:
                  name: "spegel-gossip-key-rotated"
                  optional: true
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - key: CriticalAddonsOnly
          operator: Exists
        - effect: NoExecute
          operator: Exists
        - effect: NoSchedule
          operator: Exists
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
