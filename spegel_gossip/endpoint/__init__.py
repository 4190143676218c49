"""The mirror's HTTP endpoint, which speaks the OCI distribution API to containerd and other clients.

Here, as everywhere in the code, "the registry" is the upstream one. Flags and metrics call this endpoint the
registry port. To *decline* a request is to leave it to the registry.

In the order in which a request passes through:

guard               refuses other users and machines
keyless             limits clients without the entry's key to public images
running_pulls       lets a pull finish if that key is replaced
server              passes requests to the application, and sends its responses
app                 the Quart application: every route, and the error handlers
mirror              takes a request through test pulls, logins and the pause, and declines a miss
logins              asks containerd for the pull secret, under the policy `login`
bursts              holds a new pull back while containerd's download queue is long
hooks               the other parts of the node that the mirror consults first
content             finds the content: the filters, then the local store, then peers
repository_view     limits a request to the blobs of its repository
sticky              resolves image names for podman, CRI-O and skopeo; `resolving/` does so for runtimes
tags                resolves tags for other programs
manifests           loads manifests
manifest_downloads  decides whether the registry or a peer sends a manifest
docker_hub          decides whether Docker Hub would send that manifest
blobs               serves blobs
decline             declines a request so that a failed pull reports the registry's error
responses           the response types, and the HTTP status of each exception

Beside that path:

service             the interface that `mirror` and `standalone` offer to the application
rules               the image filters
pause               which requests a paused mirror still serves
standalone          takes the mirror's place for `serve`, which has no cluster
tag_lists           lists tags for `serve`
metrics             Prometheus metrics
"""
