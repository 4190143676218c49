"""The rows of docs/reference/limits.md: the limits that a real cluster can reach.

A row has a subject, a package or module, a constant in it, and what happens at the limit. Any other
`BoundedTable` says that in its constant's docstring, in a sentence that begins with "At the limit".
"""

# ruff: noqa: E501
# fmt: off

ROWS = [
    ("known nodes, including those that left the cluster", "swim", "max_members", "The mirror forgets the node that left longest ago."),
    ("image names in containerd", "stores.containerd", "MAX_IMAGES", "Further images are not shared, and the log says so. The kubelet gives an image three names, so this limit is about 16,000 images."),
    ("blobs in containerd's content store", "stores.containerd", "MAX_LISTED_BLOBS", "The mirror ignores further blobs, and the log says so. A node normally reaches the limit on published records first."),
    ("bytes of a manifest", "oci", "MAX_MANIFEST_BYTES", "The image is not shared, and the log says so."),
    ("records that the mirror publishes", "routing.directory", "MAX_OWN_RECORDS", "Further blobs are not shared, and the metric `spegel_gossip_directory_records_refused_total` rises. Records of tags and facts are still published, up to twice this limit."),
    ("records that the mirror stores for other mirrors", "routing.directory", "MAX_RECORDS", "The metric `spegel_gossip_directory_records_refused_total` rises, and pulls anywhere in the cluster may fail to find some blobs."),
    ("facts about images that the node has removed, in total", "routing.lookup", "MAX_UNHELD_FACTS", "The mirror forgets old facts about removed images, and the metric `spegel_gossip_facts_evicted_total` rises."),
    ("facts of a single type (such as the digests of tags) about removed images", "routing.lookup", "MAX_DURABLE_FACTS", "The mirror forgets the oldest fact of that type."),
    ("declared outages, current and past", "membership", "MAX_TOPICS", "The mirror forgets the oldest outage that has ended. At most 255 outages can be in effect at once, and `outage start` fails beyond that."),
    ("purged tags", "membership", "MAX_PURGES", "The mirror forgets the oldest purge, so a node that was offline may go on serving that tag."),
    ("connections from other mirrors", "net.wire", "LIMITS.max_connections", "The mirror closes an idle connection to make room. If all connections are busy, it refuses the new one."),
    ("cluster keys", "net.wire", "MAX_KEYS", "The command `spegel-gossip keyring add` fails. The mirror rejects a key file that exceeds the limit."),
    ("unfinished prefetches", "replication", "MAX_JOBS", "The mirror refuses further prefetches with the error `busy`."),
    ("pulls in the mirror's history", "ledger.pulls", "MAX_PULL_RECORDS", "The oldest pull disappears from the status page and from the output of `kubectl spegel-gossip why`."),
    ("images that `kubectl spegel-gossip images` lists", "diagnostics.cluster", "MAX_IMAGES", "The list is truncated, and says so."),
]
