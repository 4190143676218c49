"""The record of this node's image pulls, computed from requests, store events and transferred bytes.

The swarm reads an image's size from it, and diagnostics read the rest. `node/ledger.py` feeds it.

downloads   which source sent which bytes of each blob
pulls       which downloads belong to which image, and how far each pull is
waits       whether a pull waited longer for peers or for the registry
attempts    each attempt to pull a name, who resolved it, and to which digest

containerd's requests name a repository and a digest, but not their pull. Seven modules group the requests
into pulls, each in its own way, because each answers a different question:

ledger/attempts: Is this a pod's retry, and who resolved its name?
    A pull is one pod's attempt at a name, with its login. It ends when its image is stored, or after two
    hours. The clock is Unix time, as in the store.
ledger/pulls: Where did an image's bytes and time go?
    A pull begins with the request for its name, or else for its manifest. It ends when its image is stored,
    or after ten idle minutes on trio's clock.
swarm/pulls: Is this download late?
    A pull is a repository's requests since its latest manifest. It ends after a few idle seconds on the
    driver's clock.
endpoint/pause: Must a paused mirror finish this pull?
    A pull is a repository for which the mirror has resolved a name. It ends after an idle minute on trio's
    clock, or after 3 idle seconds once another pull begins.
endpoint/decline: Have this pull's redirects failed?
    A pull is a repository's downloads from one `HEAD` to the next.
endpoint/manifest_downloads: Has an earlier attempt to download this manifest failed?
    A pull is the requests for one digest on one connection, until the next `HEAD` in its repository. It is
    forgotten when the manifest is stored, or after half an hour on trio's clock.
stores/containerd/disk/pulls: How much space does this pull still need?
    A pull is the newest stored manifest that lists the blob. It ends when an image has that manifest.
"""
