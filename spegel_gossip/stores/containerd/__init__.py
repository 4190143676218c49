"""This node's containerd as a content store.

store         the `ContentStore` implementation
follower      keeps the inventory in sync, reconnecting as needed
survey        lists and looks up content
service       the gRPC client
retention     keeps layers that containerd would discard
spares        stores spare copies of images
spare_label   how a spare is marked
space         the free-space floor and size budgets
wrong_blobs   detects and aborts corrupt downloads
puller        pulls images through CRI
hosts_check   checks that containerd reads our hosts.toml
config_toml   reads containerd's registry settings
config_patch  renders a change to them as a diff
config        connection settings
"""
