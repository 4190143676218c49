"""An OCI image layout on disk, which `pull` and other programs may write while a node serves it.

store       the content store
watcher     tracks changes on disk
directory   creation, locking and atomic index updates
index       parses and edits `index.json`
writer      adds blobs and tags
puller      pulls an image into the layout
collection  garbage collection
archive     unpacks tar archives
"""
