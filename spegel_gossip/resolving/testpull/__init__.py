"""Test pulls, which show what containerd gets from one host. They store nothing.

second_opinion  has containerd confirm a failed probe, because its proxy and resolver are unknown
refusals        ends a login's test pulls once the registry has refused it
results         what a test is about, and what containerd's error proves
direct          asks the host through the transfer service of containerd 2.x
hosts_file      the temporary hosts.toml that gives `direct` the host's settings
cri_headers     learns the headers that `direct` must send
through_cri     asks the host through CRI and a redirect, for containerd 1.x and for what `direct` cannot send
unmasking       repeats a failed test of `doctor` directly, if the mirror's advice has hidden the error

A test asks for a random digest, which no registry has. A test of a login, and a survey, ask for the real name
instead, because a registry may fail or refuse only for images that it has.

Newer releases of containerd do not cancel a DNS lookup when its pull ends. A test pull can leave a lookup
pending, whose timeout then fails a pod's pull. containerd 2.3 and 2.4 repeat the lookup only for the last
host in hosts.toml, and kubespray and MicroK8s list another host after Docker Hub.
"""
