"""The lab: a small cluster of real programs in network namespaces on one machine.

Import it as `lab` (`from lab.cluster import Lab`); scripts need `PYTHONPATH=tests/support`. It requires
root and cleans up after itself.

The code is synchronous. Every wait has a timeout, whose error shows the relevant logs. Timeouts are generous,
because tests assert bytes, counts and results rather than times.

- `process`: child processes, waits and resource usage; `cgroups`: cgroups of v1 and v2
- `network`: namespaces on a bridge, bandwidth limits and faults; `sites`: a second site behind a slow link
- `images`: images and artifacts generated from a seed; `pushing`: uploads them to a registry
- `registry`: docker-registry and its access log; `tokens`: its token service
- `stock_registry`: the same with HTTPS, tokens and redirects to `blob_host`, which needs no hosts.toml
- `containerd`: a containerd of any installed version; `kubelet`: pulls through CRI
- `node`: a namespace, a containerd and a mirror; `page`: that mirror's status page
- `buildkit`: a build in a namespace, with a new BuildKit daemon
- `pacing`: a slow disk and a slow decompressor for a node
- `cluster`: `Lab`, which sets up and tears down all of the above
- `once`: asserts that the registry sent an image only once

`loopback` (a registry on the host) and `ports` (free ports) work without root.
"""
