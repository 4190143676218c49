# Values that also exist in Spegel's chart have the same name and meaning. spegel-values.yaml covers the others.
# A null value selects the program's default, listed in docs/reference/settings.md. An empty section keeps its defaults.

image:
  # -- The repository of the mirror's image. The default is not published yet, so scripts/install builds an image and
  # sets this value.
  repository: ghcr.io/spegel-gossip/spegel-gossip
  # -- The pull policy of the mirror's own image.
  pullPolicy: IfNotPresent
  # -- The image's tag.
  # @default -- the chart's appVersion
  tag: ""
  # -- The image digest, as sha256:... It takes precedence over the tag.
  digest: ""
# -- Secrets with which the kubelet pulls the mirror's own image.
imagePullSecrets: []
# -- Replaces the chart's name in labels and in the names of objects.
# @default -- `spegel-gossip`
nameOverride: ""
# -- The name of the DaemonSet, and the prefix of the other objects' names.
# @default -- made from the names of the release and the chart
fullnameOverride: ""
# -- The namespace of the chart's objects.
# @default -- the release's namespace
namespaceOverride: ""

namespace:
  # -- Render the Namespace with `namespace.labels`, for `kubectl apply`. Helm's --create-namespace sets no labels.
  create: false
  # -- Labels for the rendered Namespace. Pod Security must allow hostNetwork and hostPath volumes.
  labels:
    pod-security.kubernetes.io/enforce: privileged

serviceAccount:
  # -- Create a ServiceAccount. If false, the pods use `serviceAccount.name`, or else the namespace's default account.
  create: true
  # -- The name of the pods' ServiceAccount.
  # @default -- the DaemonSet's name, if the chart creates the account
  name: ""
  # -- Annotations for the ServiceAccount.
  annotations: {}

# -- Use the host network. The mirror then listens on the node's loopback interface, depends on neither the CNI nor
# kube-proxy, and can serve the CNI's own image. See docs/security.md before you disable this.
hostNetwork: true

# -- The path of the node's resolv.conf, which lets the mirror look up registries as containerd does. Needs hostNetwork.
# If empty, the mirror uses the cluster's DNS.
nodeResolvConf: /etc/resolv.conf

service:
  registry:
    # -- The port on 127.0.0.1 where the mirror serves containerd. PyTorch also defaults to 29500: see
    # deploy/training-ports.yaml.
    port: 29500
  router:
    # -- The UDP and TCP port for traffic between mirrors, on the node's address.
    port: 29501
    # -- Annotations for the headless Service through which the nodes find each other.
    annotations: {}
  metrics:
    # -- The port for metrics, health probes and the status page, on the node's address and 127.0.0.1.
    port: 29502
    # -- Annotations for the Service that exposes the metrics.
    annotations: {}
  cleanup:
    # -- The port on which a cleanup pod reports that its node is clean.
    port: 29503

cluster:
  # -- The cluster's name. Clusters that share a network need different names or different keys. scripts/install
  # generates a name for a new cluster.
  name: null
  key:
    # -- An existing Secret with the cluster keys, which the mirrors use to authenticate each other. Required when
    # rendering without cluster access (Argo CD, helm template). If empty, the chart generates a key at installation and
    # keeps it.
    existingSecret: ""
    # -- The entry of the Secret that holds the cluster keys.
    secretKey: key
  # -- Disable authentication: anyone who can reach the peer port is trusted. If existingSecret is also set, nodes
  # accept both authenticated and unauthenticated traffic, so you can add a key in a rolling update
  # (docs/tasks/keys.md).
  plaintext: false

discovery:
  # -- How mirrors find each other: `dns` resolves the headless Service, `kubernetes` also watches its EndpointSlices,
  # and `static` uses only `seeds`.
  kind: dns
  # -- Additional addresses through which a mirror joins the cluster, as HOST or HOST:PORT.
  seeds: []
  # -- IP addresses of long-lived nodes, through which a new node joins before cluster DNS works there. Outdated
  # addresses are harmless. scripts/install sets the hints unless you do. Hints work only with hostNetwork and without
  # cluster.plaintext.
  seedHints: []
# -- The cluster's DNS domain. With the default, each pod reads the real domain from its resolv.conf.
clusterDomain: cluster.local.

# -- The topology zone. Kubernetes 1.35 and later copy the zone from the Node to a label of the pod.
# @default -- the pod's label `topology.kubernetes.io/zone`
zone: ""
# -- Read the zone from the Node's label at startup, for Kubernetes before 1.35. Grants `get` on Nodes.
# scripts/install turns this on if the nodes are in several zones.
zoneFromNode: false

spegelGossip:
  # -- The least severe level that is logged.
  logLevel: null
  # -- The format of log lines.
  logFormat: null
  # -- URLs of the registries to mirror.
  # @default -- all registries
  mirroredRegistries: []
  # -- Regular expressions for images that the mirrors must not share.
  registryFilters: []
  # -- Rules for whether the registry or the mirrors resolve an image's name to a digest, as
  # REGEX=fallback|login|registry|cluster. The first match wins (docs/tasks/policies.md).
  # @default -- `fallback` for every image
  resolvePolicies: []
  # -- Rules for when the mirrors may resolve a tag without asking the registry, as REGEX=never|cluster|fresh:TTL. The
  # first match wins.
  # @default -- none, so resolvePolicies decides
  tagPolicies: []
  # -- Let one pull every 12 hours download an image's manifests from the registry, so that the registry does not delete
  # the image as unused.
  renewManifests: null
  # -- The registry to assume if a request names no registry, as with clients other than containerd.
  defaultRegistry: null
  # -- The path of containerd's socket on the node.
  containerdSock: /run/containerd/containerd.sock
  # -- The containerd namespace whose images are shared.
  containerdNamespace: null
  # -- containerd's config_path, the directory of hosts.toml files. Separate several directories with colons.
  containerdRegistryConfigPath: /etc/containerd/certs.d
  # -- containerd's root directory. The pod mounts the content store read-only, and also the snapshots if you set `warm`
  # or `warmUpdates`.
  containerdRoot: /var/lib/containerd
  # -- Add the mirror to hosts.toml, and restore the entry if another program removes it. Turning this off
  # in an upgrade removes the entries.
  containerdMirrorAdd: true
  # -- Create the symbolic link that containerd 2.2 and later need to find hosts.toml if config_path has its default
  # value. The pod then mounts the parent of containerdRegistryConfigPath read-write (docs/reference/hosts-toml.md).
  containerdConfigPathLink: false
  # -- Keep the layers that containerd would discard after unpacking, so that peers can fetch them.
  keepLayers: null
  # -- Maximum disk space per node for the layers that keepLayers keeps, such as 50GiB.
  keepLayersBudget: null
  # -- Minimum free disk space, such as 20% or 10GiB. To maintain it, the mirror deletes kept layers, spare copies and
  # warm images.
  minFreeSpace: null
  # -- Keep every image on at least this many nodes, by storing spare copies (docs/tasks/spares.md).
  minCopies: null
  # -- Regular expressions that limit minCopies to matching images.
  # @default -- all images
  minCopiesMatches: []
  # -- When a node pulls the next version of an image, unpack that version on the other nodes that use the image.
  warmUpdates: false
  # -- Regular expressions that limit warmUpdates to matching images.
  # @default -- all images
  warmUpdatesMatches: []
  # -- Regular expressions for images whose newest version every node keeps unpacked. An entry with a `pattern` and a
  # `nodeSelector` applies only to the selected nodes.
  warm: []
  # -- Maximum disk space per node for spare copies and warm images, such as 50GiB.
  spareBudget: null
  # -- How long an image must have fewer or more copies than minCopies before a spare copy is added or removed, such as
  # 30s.
  spareDelay: null
  # -- How long to keep spare copies after every node that pulled the image has removed it, such as 7d.
  spareTtl: null
  persistence:
    # -- The directory on the node where the mirror keeps its state across restarts.
    hostPath: /var/lib/spegel-gossip
  # -- Additional arguments for `spegel-gossip run`.
  extraArgs: []

# Keep workloads off a new node until its mirror is ready (docs/tasks/new-nodes.md#the-startup-taint).
startupTaint:
  # -- Have the API server add the startup taint to each new node that will run a mirror. Implies `enabled`. Needs Kubernetes 1.36,
  # or 1.34 with MutatingAdmissionPolicy turned on.
  addToNewNodes: false
  # -- Remove the startup taint, which keeps pods off a new node, once the mirror is ready. Grants `get`, `list`, `watch`
  # and `patch` on Nodes. Without addToNewNodes, your node pool must set the taint.
  enabled: false
  # -- The taint's key.
  key: startup-taint.cluster-autoscaler.kubernetes.io/spegel-gossip
  # -- Remove the taint this long after the Node's creation, even if the mirror's pod has not started.
  timeoutSeconds: 120
  # -- Keep the taint until the images that spegelGossip.warm selects are unpacked, or until timeoutSeconds have passed.
  waitForWarm: false
  # -- Requests and limits of the container that removes the taint.
  resources:
    requests:
      cpu: 10m
      memory: 16Mi
    limits:
      memory: 192Mi

cleanup:
  # -- After `helm uninstall`, a DaemonSet reverts the mirror's changes on every node. Helm waits for that cleanup.
  enabled: true
  # -- On uninstall, delete the mirror's files in each node's state directory.
  removeState: false
  # -- On uninstall, delete the cluster key that the chart generated. By default it is kept for the next installation.
  removeKey: false
  # -- Give the cleanup's pods a NetworkPolicy, which they need in a namespace that denies all traffic. Turn this off if
  # you are not allowed to create NetworkPolicies.
  networkPolicy: true
  # -- How long the uninstall waits for all nodes to be cleaned. Afterwards, an Event lists the nodes that were down or
  # did not finish their cleanup.
  timeoutSeconds: 120
  # -- The nodes to clean.
  # @default -- all Linux nodes, except virtual nodes and those that run the mirror under systemd
  nodeSelector: {}
  # -- Let the cleanup run while the mirror's DaemonSet still exists. Use this with `helm template` to clean a node that
  # no longer runs the mirror (docs/tasks/uninstall.md#cleaning-one-node).
  whileInstalled: false

resources:
  requests:
    # -- The CPU time that the mirror gets on a node whose CPUs are all busy (docs/tasks/resources.md).
    cpu: 100m
    # -- The memory that the scheduler reserves for each mirror.
    memory: 96Mi
  limits:
    # -- The mirror's memory limit, which must leave room for the transfer buffers (docs/tasks/resources.md).
    memory: 256Mi
# -- How many earlier revisions of the DaemonSet are kept for a rollback.
revisionHistoryLimit: 10
# -- How long a new pod must be ready before the rollout continues.
minReadySeconds: 0
# -- How the pods are replaced. maxSurge must stay 0, because the old and the new pod of a node need the same ports.
updateStrategy:
  type: RollingUpdate
  rollingUpdate:
    maxUnavailable: 10%
# -- How long a pod may take to stop. Allow more than the 25 s that the mirror may spend finishing active transfers.
terminationGracePeriodSeconds: 40
# -- The pods' priority. With the default, a mirror can preempt other pods on a full node.
priorityClassName: system-node-critical
# -- Create a ResourceQuota for the priority class. GKE admits system-critical pods only in namespaces with such a quota.
# @default -- on if the API server's version indicates GKE
priorityClassQuota: null
# -- The nodes that run the mirror. To try the mirror on a few nodes first, add a label that only they have. EKS Fargate
# and virtual-kubelet nodes are always excluded.
nodeSelector:
  kubernetes.io/os: linux
# -- The taints that the mirror's pods tolerate.
tolerations:
  - key: CriticalAddonsOnly
    operator: Exists
  - effect: NoExecute
    operator: Exists
  - effect: NoSchedule
    operator: Exists
# -- Affinity rules for the mirror's pods.
affinity: {}
# -- Labels for every object and pod. The selector labels app.kubernetes.io/name and instance cannot be overridden.
commonLabels: {}
# -- Annotations for the DaemonSet.
daemonsetAnnotations: {}
# -- Annotations for every pod, including those of the installer and the cleanup. The annotations for Prometheus
# scraping, AppArmor and kubectl's default container go only on the mirror's pods.
podAnnotations: {}
# -- Labels for every pod, including those of the installer and the cleanup.
podLabels: {}
# -- The security context of every pod.
podSecurityContext: {}
# -- SELinux options for the pods, such as {type: spc_t} where SELinux is enforcing.
seLinuxOptions: {}
# -- The security context of the containers.
securityContext:
  # containerd's socket and content are owned by root, so root needs no capabilities to access them.
  runAsUser: 0
  runAsGroup: 0
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault
livenessProbe:
  # -- Have the kubelet restart a mirror that stops responding.
  enabled: true
# -- Additional environment variables for the mirror and its startupTaint sidecar. They must not repeat the chart's variables.
extraEnv: []
# -- Additional init containers, which run before the mirror is added to hosts.toml.
extraInitContainers: []
# -- Additional volumes for the mirror's pods.
extraVolumes: []
# -- Additional mounts for the mirror's container.
extraVolumeMounts: []

networkPolicy:
  # -- Create a NetworkPolicy. Requires hostNetwork: false.
  enabled: false
  # -- NetworkPolicy peers that may scrape metrics. Empty means none.
  metricsFrom: []
  # -- Egress rules that let the mirror reach your registries, their token services or your proxy. An empty list allows
  # all outbound TCP, because the mirror can mistake a blocked connection for a registry outage.
  # @default -- all outbound TCP
  registryEgress: []
  cilium:
    # -- Create an allow-only policy for Cilium's host firewall, which applies to hostNetwork pods. Cilium before 1.16
    # rejects the policy, with no other effect.
    enabled: false
    # -- The networks of your nodes, such as 10.0.0.0/16. The policy opens the peer port to them, so that a new node
    # can pull from its peers before Cilium's agent runs on it.
    nodeCIDRs: []

serviceMonitor:
  # -- Create a ServiceMonitor for the Prometheus operator.
  enabled: false
  # -- How often Prometheus scrapes each mirror.
  interval: 60s
  # -- The timeout of a scrape. It is capped at the interval, because Prometheus refuses a longer timeout.
  # @default -- `30s`
  scrapeTimeout: ""
  # -- Labels by which your Prometheus selects the ServiceMonitor.
  labels: {}
  # -- Relabeling rules for the targets.
  relabelings: []
  # -- Relabeling rules for the samples.
  metricRelabelings: []
prometheusRule:
  # -- Create a PrometheusRule with the alerts (docs/monitoring.md).
  enabled: false
  # -- Labels by which your Prometheus selects the PrometheusRule.
  labels: {}
grafanaDashboard:
  # -- Create a ConfigMap with the Grafana dashboard.
  enabled: false
  # -- Labels by which Grafana's sidecar finds the ConfigMap.
  labels:
    grafana_dashboard: "1"
  # -- Annotations for the dashboard's ConfigMap, such as its folder in Grafana.
  annotations: {}
