"""The rows of docs/reference/limits.md: the limits that a real cluster can reach.

A row has a subject, a package or module, a constant in it, and what happens at the limit. Any other
`BoundedTable` says that in its constant's docstring, in a sentence that begins with "At the limit".
"""

# ruff: noqa: E501
# fmt: off

ROWS = [
    ("members, including departed ones", "swim", "max_members", "The member that left longest ago is forgotten."),
    ("image names in containerd; the kubelet's pull creates three", "stores.containerd", "MAX_IMAGES", "Further images are not shared, and the log says so."),
    ("blobs in containerd", "stores.containerd", "MAX_LISTED_BLOBS", "Further blobs are not shared, and the log says so."),
    ("bytes of a manifest", "oci", "MAX_MANIFEST_BYTES", "The image is not shared, and the log says so."),
    ("records of the node's own content", "routing.directory", "MAX_OWN_RECORDS", "Further blobs are not shared, and count in `directory_records_refused_total`. The limit for tags and facts is twice as high."),
    ("records of other nodes' content", "routing.directory", "MAX_RECORDS", "Further records are refused, and count in the same metric."),
    ("facts about removed images", "routing.lookup", "MAX_UNHELD_FACTS", "The oldest facts of the most common kind are evicted, and count in `facts_evicted_total`."),
    ("facts of one kind about removed images", "routing.lookup", "MAX_DURABLE_FACTS", "The oldest facts of that kind are evicted. Facts about stored images always stay."),
    ("declared outages and the pause", "membership", "MAX_TOPICS", "The oldest ended outage is forgotten. If none has ended, the command fails."),
    ("purged tags", "membership", "MAX_PURGES", "The oldest purge ends early, and never reaches the nodes that are still offline."),
    ("connections from peers", "net.wire", "LIMITS.max_connections", "The mirror closes an idle connection, if it has any."),
    ("cluster keys", "net.wire", "MAX_KEYS", "Further keys are refused."),
    ("queued prefetches", "replication", "MAX_JOBS", "Further prefetches are refused as `busy`."),
    ("recorded pulls", "ledger.pulls", "MAX_PULL_RECORDS", "`why` and the status page omit the oldest pull."),
    ("images listed by `images`", "diagnostics.cluster", "MAX_IMAGES", "The list is truncated, and says so."),
]
