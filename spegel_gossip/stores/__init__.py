"""The content stores, which hold this node's blobs and images.

containerd    the store backed by the node's containerd
layout        the store backed by an OCI image layout
content_root  file paths, which are the same in both stores
disk_watch    watches those files
ingests       blobs being downloaded
images        tracks which images are complete
inventory     the in-memory list of content
metrics       Prometheus metrics
"""
