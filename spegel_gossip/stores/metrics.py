"""Metrics of the content store and the containerd connection."""

from prometheus_client import Counter, Gauge, Histogram

CONNECTED = Gauge(
    "spegel_gossip_store_connected",
    "1 if the mirror is connected to its content store (normally containerd), otherwise 0.",
)
BLOBS = Gauge("spegel_gossip_store_blobs", "Blobs in the content store.")
BLOB_BYTES = Gauge("spegel_gossip_store_blob_bytes", "Total size of the blobs in the content store.")
TAGS = Gauge("spegel_gossip_store_tags", "Tags whose image is fully stored on this node.")
PARTIALS = Gauge(
    "spegel_gossip_store_partials", "Blobs that are currently being downloaded into the content store."
)

IMAGES_SKIPPED = Counter(
    "spegel_gossip_store_images_skipped_total", "Images not shared because of an invalid manifest."
)
BLOBS_VANISHED = Counter(
    "spegel_gossip_store_blobs_vanished_total",
    "Times that the content store listed a blob, but the blob's file was missing or had the wrong size.",
)
INOTIFY_OVERFLOWS = Counter(
    "spegel_gossip_store_inotify_overflows_total",
    "Overflows of the inotify queue that watches the content directory.",
)

LOSSES = Counter("spegel_gossip_containerd_losses_total", "Times the connection to containerd was lost.")
RPC_ERRORS = Counter(
    "spegel_gossip_containerd_rpc_errors_total", "Failed gRPC calls to containerd, by status code.", ["code"]
)
RECONCILES = Counter(
    "spegel_gossip_containerd_reconciles_total",
    "Full resynchronisations of the mirror's content list with containerd.",
)
RECONCILE_SECONDS = Histogram(
    "spegel_gossip_containerd_reconcile_seconds",
    "Time taken to resynchronise the mirror's content list with containerd.",
    buckets=(0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30),
)
RECONCILE_CORRECTIONS = Counter(
    "spegel_gossip_containerd_reconcile_corrections_total",
    "Blob additions and removals that the mirror noticed only during a full resynchronisation with "
    "containerd.",
)
WRONG_BLOBS = Counter(
    "spegel_gossip_containerd_wrong_blobs_total",
    "Downloads discarded because their content did not match the digest.",
)
