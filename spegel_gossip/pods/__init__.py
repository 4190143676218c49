"""Serves public images to builds inside pods, on a port of their own. Only `--pod-image` loads this package.

The mirror downloads a missing image itself, and stores it as a *base*: a spare with hidden manifests.
containerd only receives the bytes. A base therefore takes none of containerd's download slots, which all of
the node's pulls share, and containerd neither adds its own login nor follows a manifest.

A *sticky* client, such as buildah or skopeo, takes a whole image from the host that sent its first manifest.
BuildKit and dockerd repeat any failed request at the registry.

In the order in which a request passes through:

port             the service behind the port: checks the client and the name
images           finds the manifest or the blob, and foresees a sticky client's failure
allowances       limits what one client can ask of the registry
gate             gathers the facts for the rules in `admission/pods.py`
listings         remembers which image each manifest and blob belongs to
manifests        loads a manifest
bases            stores an image while clients read it, and deletes unused images
arrivals         lets clients and peers read a blob while it is being stored
feeds            downloads a blob, and changes the source if one fails
sources          orders the sources: holders, the node that is downloading, and the registry
claims           lets one node download a digest for all
public_registry  sends the requests to the registry

Beside that path:

background       runs the downloads that must outlast a request
relay            serves this node's running downloads to peers
report           tells `doctor` and `explain` about the port
metrics          Prometheus metrics
"""
