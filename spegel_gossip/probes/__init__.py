"""Sends probes: small requests of the mirror's own that test a registry. Nothing here knows of pulls.

results    the kinds of probe, and what they can find
all_hosts  probes every host that containerd uses for a registry, and combines the results
one_host   sends a pull's first requests to one host
sample     times the beginning of a blob
bulk       downloads a whole blob quickly, for a build inside a pod
dial       connects as containerd does
screen     keeps containerd's destination policy
node_dns   resolves a host's name with the node's nameservers
remedies   what to do about a probe that the registry refuses
login      identifies the login with which containerd repeats a probe
"""
