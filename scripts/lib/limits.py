"""The rows of docs/reference/limits.md, by the worst that a full table can do to a pull.

A row has a subject, a package or module, a constant in it, and what happens at the limit. A test checks that
each `BoundedTable` has one. Before you add a row, make sure that a full table cannot give a wrong image.
"""

# ruff: noqa: E501
# fmt: off

NAMES = [
    ("facts of each kind about removed images", "routing.lookup", "MAX_DURABLE_FACTS", "The oldest are evicted, and counted in `facts_evicted_total`. Facts about held images stay."),
    ("facts about one tag or repository", "routing.lookup", "MAX_FACTS_PER_TOPIC", "Facts about a further host in hosts.toml are not copied."),
    ("departures that are remembered for facts", "routing.lookup", "MAX_ABSENT_MEMBERS", "The oldest member catches up only when it restarts, or has been alone."),
    ("concurrent lookups", "routing.lookup", "MAX_PENDING_LOOKUPS", "Further ones wait."),
    ("advertised blobs, tags and facts", "routing.directory", "MAX_OWN_RECORDS", "Blobs are not advertised, and are counted in `directory_records_refused_total`. Tags and facts have twice the room."),
    ("directory records", "routing.directory", "MAX_RECORDS", "The same applies to the records of other nodes."),
    ("directory records from one member", "routing.directory", "MAX_RECORDS_PER_HOLDER", "The same applies."),
    ("members with directory records", "routing.directory", "MAX_RECORDED_HOLDERS", "Lookups miss further members."),
    ("members, including departed ones", "swim", "max_members", "The longest-departed is evicted."),
    ("images in containerd", "stores.containerd", "MAX_IMAGES", "The rest are not shared, and the log says so."),
    ("blobs in containerd", "stores.containerd", "MAX_LISTED_BLOBS", "The rest are not shared, and the log says so."),
    ("bytes of a manifest", "oci", "MAX_MANIFEST_BYTES", "The image is not shared, and the log says so."),
    ("digests that filters allow", "oci.reach", "MAX_DIGESTS", "The least recent is no longer shared."),
    ("private digests that are not stored", "routing.lookup", "MAX_ABSENT", "The older half is forgotten. Stored ones stay private."),
    ("concurrent registry probes", "endpoint.resolve", "MAX_PROBES", "The name is left to the registry, and the log says so."),
    ("registries with an outage state", "endpoint.resolve", "MAX_REGISTRIES", "The least recent must prove its outage again."),
    ("test pulls", "pullpath.testpull", "MAX_REMEMBERED", "The oldest is no longer redirected to its host."),
    ("requested blobs", "endpoint.resolve", "MAX_TRACKED_BLOBS", "The oldest may be left to the registry, even in an outage."),
    ("unfinished pulls of one repository", "ledger.resolutions", "MAX_UNFINISHED_PULLS", "A repeated attempt is forgotten, or else the oldest pull."),
    ("repositories with such pulls", "ledger.resolutions", "MAX_REPOSITORIES", "The pulls of the least recent are forgotten."),
    ("requested manifests", "ledger.resolutions", "MAX_MANIFESTS", "The oldest is shared only when its pull ends."),
    ("pulls that outlast a pause", "endpoint.pause", "MAX_RUNNING_PULLS", "The oldest is left to the registry."),
    ("manifests promised to podman", "endpoint.sticky", "MAX_TRACKED", "The registry is asked again."),
    ("declared outages and the pause", "membership", "MAX_TOPICS", "The oldest ended outage is evicted. If none has ended, the command fails."),
    ("purged tags", "membership", "MAX_PURGES", "The oldest ends early, and misses the nodes that are still offline."),
]

COPIES = [
    ("blobs with a coordinated download", "swarm", "MAX_ROLLOUTS", "The least recent is forgotten."),
    ("leases, sizes and failures of downloads", "swarm", "MAX_BLOBS", "The least recent is forgotten."),
    ("turns at the registry for one repository", "swarm", "MAX_TURNS", "The oldest is forgotten."),
    ("registries with a measured rate", "swarm", "MAX_REGISTRIES", "The least recent is measured again."),
    ("peers with a measured rate", "swarm", "MAX_TIMED_SOURCES", "The least recent is measured again."),
    ("pieces of one blob in memory", "swarm.pieces", "WINDOW", "The download waits for containerd."),
    ("bytes of pieces in memory", "swarm", "MEMORY_BUDGET", "The windows shrink."),
    ("holders in a lookup's result", "routing.directory", "MAX_HOLDERS_ANSWERED", "A random sample is returned."),
    ("unreachable holders", "routing.lookup", "MAX_SKIPPED", "The oldest is tried again."),
    ("directory messages that wait for TCP", "routing.lookup", "MAX_WAITING", "The oldest is dropped, and times out."),
    ("peers that have sent bytes", "transfer.peers", "MAX_PEERS", "The least recent counts as silent."),
    ("blobs with known senders", "transfer.suspects", "MAX_SUSPECT_BLOBS", "No peer is blamed if the oldest is corrupt. containerd still rejects it."),
    ("cached manifests", "stores.images", "MAX_MANIFESTS_CACHED", "The least recent is read again."),
    ("inbound peer connections", "net.wire", "LIMITS.max_connections", "An idle one is closed, if there is one."),
    ("request nonces", "net.wire", "MAX_NONCES", "Requests get a 503."),
    ("request nonces per sender", "net.wire", "MAX_NONCES_PER_SENDER", "Requests get a 503."),
    ("other nodes' images tracked for warming", "replication.spares", "MAX_HEARD", "The oldest is not warmed."),
    ("images announced for warming", "replication.spares.latest", "MAX_IMAGES", "The oldest may be announced again."),
    ("local names tracked for warming", "replication.spares", "MAX_IMAGE_NAMES", "The oldest may be announced again."),
    ("layers with readers for warming", "replication.spares", "MAX_LAYERS", "The oldest admits further readers."),
    ("refused and removed spares", "replication.spares", "MAX_REFUSALS", "The oldest may be copied again."),
    ("queued prefetches", "replication", "MAX_JOBS", "Further ones are refused as `busy`."),
]

OTHERS = [
    ("relayed pings", "swim", "max_relays", "The requester's other relays respond."),
    ("outgoing push-pulls", "swim", "max_push_pulls", "Further ones wait."),
    ("incoming push-pulls", "membership", "MAX_SERVED_PUSH_PULLS", "Further ones wait."),
    ("members with failing connections", "membership.gossip", "MAX_WATCHED", "`doctor` omits some."),
    ("failed seeds", "membership.gossip", "MAX_SEED_FAILURES", "`doctor` omits the oldest."),
    ("cluster keys", "net.wire", "MAX_KEYS", "Further ones are refused."),
    ("datagram senders", "net.wire", "MAX_SENDERS", "The least recent loses its replay window."),
    ("ciphers", "net.wire", "MAX_CIPHERS", "The oldest is derived again."),
    ("peers with a known address and clock", "net.wire", "MAX_CACHED_PEERS", "Both are found again for the oldest."),
    ("URLs whose response broke off", "net.http", "MAX_BROKEN", "The oldest is served again sooner."),
    ("repositories with redirected downloads", "endpoint.decline", "MAX_REPOSITORIES", "The oldest may get one more redirect."),
    ("surveyed repositories", "endpoint.resolve", "MAX_SURVEYED", "The oldest may be probed again."),
    ("layers that are labelled to be kept", "stores.containerd", "MAX_HANDLED", "The oldest is checked again."),
    ("verified blobs", "transfer.integrity", "MAX_VERDICTS", "The oldest is hashed again."),
    ("ranked spares", "replication.spares", "MAX_RANKED", "The oldest is ranked again."),
    ("members without `--min-copies`", "node.spares", "MAX_MEMBERS", "The oldest is asked again."),
    ("recorded pulls", "ledger.pulls", "MAX_PULL_RECORDS", "Reports omit the oldest."),
    ("recorded manifests", "ledger.pulls", "MAX_MANIFESTS", "Reports may lack a pull's size."),
    ("blobs that bypassed the mirror", "ledger.pulls", "MAX_UNREQUESTED", "Reports omit the oldest."),
    ("recorded downloads", "ledger.downloads", "MAX_DOWNLOADS", "Reports omit the oldest."),
    ("sources with a rate in reports", "ledger.downloads", "MAX_SOURCES", "Reports omit the oldest."),
    ("other nodes' traffic totals", "diagnostics.cluster", "MAX_WITNESSED", "The cluster's total may lose a departed node."),
    ("other nodes' pulls", "diagnostics.cluster", "MAX_WITNESSED_PULLS", "The status page may lose a departed node's pull."),
    ("images listed by `images`", "diagnostics.cluster", "MAX_IMAGES", "The list is truncated, and says so."),
]
