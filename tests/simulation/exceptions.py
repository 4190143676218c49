"""The causes for which the oracle excuses a pull.

Each has a heading in docs/internals/exceptions.md.
"""

HEADINGS = {
    "corrupt copy": "A corrupt copy fails one attempt",
    "the registry is faster than ever measured": "The registry is faster than the cluster has measured",
    "the first measurement is too low": "The registry is faster than the cluster has measured",
    "no cheap trial": "The registry is faster than the cluster has measured",
    "the cluster resolved the name": "The pull must stay with its peers",
    "the registry failed a trial": "The pull must stay with its peers",
    "--no-bypass-slow-peers": "The pull must stay with its peers",
    "own mirror frozen": "The node's own mirror is starved or frozen",
    "own mirror starved": "The node's own mirror is starved or frozen",
    "containerd's queue": "A download waits in containerd's queue",
    "another pull's trial on its node": "A download waits in containerd's queue",
    "leaving a slow route for a far registry": "A pull leaves a slow lease holder for a far registry",
    "two faults at once": "Two faults occur at once",
    "a fault that it escapes without mirrors": "A change of pace exposes a pull to something else",
    "a pull that it escapes without mirrors": "A change of pace exposes a pull to something else",
    "a retry without mirrors gets a newer image": "A change of pace exposes a pull to something else",
    "a firewall drops the first check": "A pull of a held image can wait 12 s for evidence",
    "timed probes": "A late pull times the registry",
    "finding out the registry's rate": "The registry is unmeasured",
    "pulls leave for an unmeasured registry": "The registry is unmeasured",
    "a fault costs each zone a copy": "Zones cost extra copies",
    "zones share one uplink": "Zones cost extra copies",
    "a gateway has a slow disk": "Zones cost extra copies",
}
