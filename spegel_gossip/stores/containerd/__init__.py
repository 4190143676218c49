"""This node's containerd as a content store.

store         the `ContentStore` implementation
follower      keeps the inventory in sync, reconnecting as needed
listing       lists and looks up content
service       the gRPC client
retention     keeps layers that containerd would discard
spares        stores the extra image copies made for `--min-copies`
spare_label   the label that marks those copies
unpack        unpacks warm images into the snapshotter
space         the free-space floor and size budgets
verifier      detects and aborts corrupt downloads
puller        pulls images through CRI
config        connection settings
"""
