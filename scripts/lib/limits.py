"""The rows of docs/reference/limits.md: the limits that a real cluster can reach.

A row has a subject, a package or module, a constant in it, and what happens at the limit. Any other
`BoundedTable` says that in its constant's docstring, in a sentence that begins with "At the limit".
"""

# ruff: noqa: E501
# fmt: off

ROWS = [
    ("known nodes, including those that left the cluster", "swim", "max_members", "The mirror forgets the node that left longest ago."),
    ("image names in containerd (three for each image that the kubelet pulls)", "stores.containerd", "MAX_IMAGES", "Further images are not shared, and the log says so."),
    ("blobs in containerd", "stores.containerd", "MAX_LISTED_BLOBS", "Further blobs are not shared, and the log says so."),
    ("bytes of a manifest", "oci", "MAX_MANIFEST_BYTES", "The image is not shared, and the log says so."),
    ("records of the node's own content", "routing.directory", "MAX_OWN_RECORDS", "Further blobs are not shared, and `directory_records_refused_total` rises. Tags and facts are still shared up to twice this limit."),
    ("records of other nodes' content", "routing.directory", "MAX_RECORDS", "The node refuses further records, so a pull may miss a node that has its blob. `directory_records_refused_total` rises."),
    ("facts about images that the node has removed", "routing.lookup", "MAX_UNHELD_FACTS", "The node forgets old facts, and `facts_evicted_total` rises. It never forgets facts about images that it still stores."),
    ("facts of a single kind about removed images, such as their tags' digests", "routing.lookup", "MAX_DURABLE_FACTS", "The node forgets the oldest of these facts. In an outage, it then depends on other nodes for them."),
    ("declarations made with `outage start` or `pause`", "membership", "MAX_TOPICS", "The mirror forgets the oldest outage that has ended. If none has ended, a new declaration fails."),
    ("tags purged with `purge`", "membership", "MAX_PURGES", "The mirror forgets the oldest purge, so nodes that have been offline since that purge never apply it."),
    ("connections from peers", "net.wire", "LIMITS.max_connections", "The mirror closes an idle connection, if it has any."),
    ("cluster keys", "net.wire", "MAX_KEYS", "`keyring add` fails, and the mirror rejects a key file with more keys."),
    ("queued prefetches", "replication", "MAX_JOBS", "Further prefetches are refused as `busy`."),
    ("recorded pulls", "ledger.pulls", "MAX_PULL_RECORDS", "`kubectl spegel-gossip why` and the status page omit the oldest pull."),
    ("images listed by `images`", "diagnostics.cluster", "MAX_IMAGES", "The list is truncated, and says so."),
]
