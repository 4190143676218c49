"""Decides whether the registry or the cluster resolves an image's name, and proves that a registry is down.

While the registry is up, it resolves names and checks credentials, and peers only supply the content. A
registry that is wrongly taken to be down could give a pod an old image, or a private one. A missed outage
only fails a pull that would fail with no mirror too. So in doubt, the name is left to the registry.

*Cover* is the cluster's resolving of a name in an outage. It comes about in these steps:

1. **While the registry is up, the cluster learns what it will need.** Each pull confirms what its tag means
   (`local_images`, `catalog`). A survey finds out whether the image is public (`outages/survey`). Under the
   policy `login`, a pull also earns its secret a grant (`grants`).
2. **Something fails.** The mirror never sees the registry's responses to containerd. It notices trouble by
   its own check of the registry (`upstreams`), or because a pull comes back as a retry (`ledger/attempts`).
3. **Probes keep failing.** They count only against the host or repository that fails, and only at a stage
   that an earlier probe has passed (`outages/evidence`, `outages/proof`).
4. **containerd fails too.** Its proxy, resolver and login may differ from the mirror's, so it makes test
   pulls, and only an error that the mirror recognises confirms the outage (`testpull/`).
5. **The pull may have the image.** The policy can demand a public image or a grant (`entitlements`).
6. **No other node knows better.** Witnesses probe the name, and can only forbid cover (`outages/witnesses`).
7. **The cluster serves the tag's last confirmed digest** (`choice`, `resolver`), until a probe succeeds.

An operator who declares an outage replaces steps 2 to 4, and step 6. docs/internals/resolving.md follows one
outage through these steps.

In the order in which a name passes through:

resolver      takes a request through the next three modules, and records the result
choice        finds the image that the cluster could serve
decision      decides whether the registry or the cluster resolves the name, without I/O
upstreams     gathers the inputs that the decision asks for
outages/      keeps the evidence about registries, and proves an outage
testpull/     has containerd confirm an outage

The modules that support those steps:

parts         builds the resolver and what it shares
config        the policies, and the default registry
catalog       looks up images by name, and knows whether each image was pulled or imported
candidates    ranks the images that a name could mean
local_images  publishes this node's images to the catalog
entitlements  finds out whether a pull has the entitlement that its policy demands
grants        remembers the logins with which the registry has served each image
new_logins    earns a grant for a pull that downloads nothing
scope         serves a manifest only under the repositories that it was pulled from
requested     remembers the name under which each blob was requested
prediction    predicts the result of those steps, for `explain` and `images`
report        tells `doctor` about registries
metrics       Prometheus metrics

Three things that this package uses lie below it, because other packages use them too. `admission/names.py`
says who may have which image. `probes/` sends a probe, and `stores/containerd/error_chain.py` reads
containerd's error. Neither of those two decides whether a registry is down.
"""
