"""This node's containerd as a content store.

store         the `ContentStore` implementation
follower      keeps the inventory in sync, reconnecting as needed
listing       lists and looks up content
service       the gRPC client
disk/         what the mirror stores, and when it gives way
pull_journal  remembers a private prefetch's pull until its names are deleted
prefetched    keeps a privately prefetched image without its name
spares        lists the images, and accounts for the spares and warm images among them
copier        brings an image from peers, as any kind of copy
copy_kind     the names and leases of those kinds
ingest        writes one blob of a copy
spare_label   the label that marks a copy
unpack        unpacks a copy into the snapshotter
snapshots     the calls to the snapshotter
writeback     flushes a snapshot to disk
placeholder   the image that CRI lists in place of a warm image
hidden        keeps a warm image's manifests out of containerd's sight
verifier      detects and aborts corrupt downloads
puller        pulls images through CRI
config        connection settings

Where containerd pulls from, and its configuration files, are the subject of `pullpath`.
"""
