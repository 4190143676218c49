"""`kubectl spegel-gossip`: finds a mirror's pod, and runs `spegel-gossip` there through `kubectl exec`.

It imports nothing from `spegel_gossip`, and relies only on that program's public commands and JSON keys.
The one exception is the route on the admin socket by which `cover` earns a grant.

main        the command group, exit codes and tab completion
commands    every command, with its flags and its help
options     the flags that choose a cluster, a release and a node
target      what those flags select
doctor      `doctor`, with the state of the mirror's pods added
pod_checks  why a node has no working mirror pod
admission   what a LimitRange or a policy has changed in the mirror's pods; the installer uses it too
pod_service  checks the Service for builds inside pods; the installer uses it too
eviction    compares the mirror's disk floor with the kubelets' thresholds; the installer uses it too
image_collection  the warnings about those thresholds that remove images
why         `why POD`
kubelet     reads the kubelet's account of a pod's pulls from its status and events
obstacles   what else keeps a pod from running, such as a volume, a crash or its node
pod_facts   reads single times and reasons from a pod's status and events
mirror_account  reads the mirror's account from its JSON
diagnosis   combines those accounts, and explains a slow pull
asking      has containerd ask the registry again, if it has hidden the registry's error
failure     ranks the evidence about a failed pull
causes      the table of the causes of a failed pull
common_causes  the remedies that the mirror gives too
pull_error  splits the kubelet's error into attempts, and each into its phase, host and innermost error
pod_login   says what login a pod has for an image
cover       `cover`
workloads   the images that pods and pod templates need, and their logins
left_out    the nodes that have no working mirror
grant_plan  chooses the nodes that are asked about those images
earning     has mirrors pull with those logins, at a pace that registries tolerate
dashboard   `dashboard`
releases    finds the releases and their pods
kubectl     runs kubectl, and explains its failures
login       runs the kubeconfig's credential plugin, once for a command
session     one `kubectl exec`: the laptop's end
admin_requests  many requests to a mirror's admin socket in one `kubectl exec`
in_pod      one `kubectl exec`: the pod's end
limits      which places in a pod each command may take, and for how long
places      takes such a place, in the pod
output      prints text, sizes and times
"""
