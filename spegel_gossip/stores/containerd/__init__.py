"""This node's containerd as a content store.

store             the `ContentStore` implementation
watcher           keeps the inventory in sync, reconnecting as needed
listing           lists and looks up content
service           the gRPC calls, which block
link              the shared connection, which runs those calls in threads
socket_diagnosis  explains why a connection fails
copies/           the images that the mirror itself stores: spares, warm images and private prefetches
disk/             how much the mirror stores, and what it deletes when space runs low
verifier          detects and aborts corrupt downloads
puller            pulls images through CRI
resolving         resolves a name through the transfer service, and downloads nothing
error_chain       recognises the cause in a failed pull's error
config            connection settings

Where containerd pulls from, and its configuration files, are the subject of `pullpath`.
"""
