# The values of Spegel's chart (up to 0.8) that this chart does not have, each with what to do instead.
# values.schema.json lets them through, so that templates/validate.yaml can refuse them with this advice.
basicAuthSecretName: remove it. Nodes authenticate each other with the cluster key, and only the node's own containerd reaches the mirror.
grafanaDashboard.grafanaOperator: remove it, and point a GrafanaDashboard's configMapRef at the ConfigMap that grafanaDashboard.enabled creates.
grafanaDashboard.mode: remove it. The dashboard is always a ConfigMap, as in the mode Sidecar.
grafanaDashboard.sidecarLabel: &sidecar set the label and its value in grafanaDashboard.labels.
grafanaDashboard.sidecarLabelValue: *sidecar
service.bootstrap: move its annotations to service.router.annotations.
service.cleanup.annotations: remove it. The cleanup's Service exists only during an uninstall, and takes no annotations.
service.registry.annotations: &loopback remove it. containerd reaches the mirror on 127.0.0.1 at service.registry.port, without a Service.
service.registry.hostPort: *loopback
service.registry.internalTrafficLocal: *loopback
service.registry.nodeIp: *loopback
service.registry.nodePort: *loopback
service.registry.topologyAwareHintsEnabled: *loopback
service.registry.usePreferSameNodeTrafficDistribution: *loopback
spegel: rename this section to spegelGossip.
spegelGossip.additionalMirrorTargets: &mirrors remove it, and list those mirrors in the nodes' own hosts.toml (on k3s, registries.yaml). Spegel deletes such edits, so follow "Keep your cache" in the guide. They stay in use behind this mirror.
spegelGossip.additionalMirrorRegistries: *mirrors
spegelGossip.appendMirrors: &kept remove it. Existing hosts are always kept, behind the mirror.
spegelGossip.blobCopyBuffer: remove it. The mirror sizes its buffers itself.
spegelGossip.blobSpeed: remove it. To limit a node's total upload rate, add --upload-limit to spegelGossip.extraArgs.
spegelGossip.containerdContentPath: set spegelGossip.containerdRoot to the directory above it.
spegelGossip.debugWebEnabled: remove it. The read-only status page is always on service.metrics.port.
spegelGossip.kubeconfigPath: remove it. Nodes find each other without the API server.
spegelGossip.mirrorResolveRetries: &schedule remove it. A pull leaves its peers for the registry when it falls behind the registry's measured rate.
spegelGossip.mirrorResolveTimeout: *schedule
spegelGossip.persistence.enabled: remove it. The state is always kept, in spegelGossip.persistence.hostPath.
spegelGossip.persistence.path: remove it. The pod mounts spegelGossip.persistence.hostPath under the same path.
spegelGossip.prependExisting: *kept
spegelGossip.registries: rename it to mirroredRegistries, or remove it to mirror all registries.
spegelGossip.resolveLatestTag: remove it. The registry resolves tags unless it is down. To never resolve latest in the cluster, set spegelGossip.tagPolicies to [".*:latest=never"].
spegelGossip.resolveTags: remove it. The registry resolves tags unless it is down. To never resolve them in the cluster, set spegelGossip.tagPolicies to [".*=never"].
verticalPodAutoscaler: remove it, and set resources. Recommendations from an idle mirror are too low for a pull (docs/tasks/resources.md).
