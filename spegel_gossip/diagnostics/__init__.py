"""Shows operators the state of a node and what is wrong with it.

Diagnostics only listen: a pull behaves the same if their tasks are dead or raise.

inspected   the components that diagnostics read
checks      readiness, and checks that span components
cpu_shortage  the check and the advice for a mirror that waits for a CPU
pull_log    logs each pulled image
mirror_use  whether the runtime uses the mirror, and why not
callers     whether the mirror can tell users and pods from the node's services
host_port   whether a pod's hostPort is served, and only to the node
cover       what can keep an image from a pod in an outage
cover_remedies  how to close each of those gaps
forecast    predicts the outage cover of this node's images
cover_check the check `cover` of `doctor`
missing_layers  base layers that no node has
pull_errors the cause of a failed prefetch
pull_check  the test pulls of `doctor --pull`
snapshots   the node's state as JSON
explain     what a pull of an image would do, and why
unpacking   which unfinished pulls containerd is still unpacking, and which have failed
key_report  what the owners know about a blob or tag
cluster     the state of all members: `doctor --cluster`, `images` and roll-outs
doctor      checks of the host, an image and its registry
status      the status page, its JSON API and /metrics
admin       the Unix socket that CLI commands connect to
"""
