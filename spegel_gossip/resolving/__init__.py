"""Resolves image names to digests for container runtimes.

While the upstream registry is up, it resolves names and checks credentials, and peers only supply the
content. While the registry is down, the cluster resolves the names that `admission/names.py` allows.

In the order in which a name passes through:

resolver      takes a request through the next three modules, and records the result
choice        finds the image that the cluster could serve
decision      decides whether the registry or the cluster resolves the name, without I/O
upstreams     gathers the inputs that the decision asks for
outages/      keeps the evidence about registries, and proves an outage

The modules that support those steps:

catalog       looks up images by name, and knows whether each image was pulled or imported
candidates    ranks the images that a name could mean
local_images  publishes this node's images to the catalog
entitlements  finds out whether a pull has the entitlement that its policy demands
grants        remembers the logins with which the registry has served each image
new_logins    earns a grant for a pull that downloads nothing
scope         serves a manifest only under the repositories that it was pulled from
requested     remembers the name under which each blob was requested
witness       tells a peer that sees an outage what the registry says to this node
prediction    predicts the result of those steps, for `explain` and `images`
report        tells `doctor` about registries
"""
