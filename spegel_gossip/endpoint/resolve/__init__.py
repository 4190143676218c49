"""Resolves image names to digests for container runtimes.

While the upstream registry is up, it resolves names and checks credentials, and peers only supply the
content. While the registry is down, the cluster resolves the names of the images that it holds.

- `decision`: decides whether the registry or the cluster resolves a name.
- `resolver`: collects the inputs of that decision for a request, and applies the result.
- `outage`: decides whether a registry is down, without I/O.
- `upstreams`, `proof`: gather its evidence for a pull, from a probe and from test pulls.
- `probe`, `probe_runner`, `prober`, `host_probe`, `dial`, `node_dns`: define, share and send probes.
- `survey`: learns what an outage requires while the registry is up.
- `report`: tells `doctor` about registries.
- `access`: remembers what the responses prove about a repository.
- `reachability`: remembers how far the cluster's probes of a registry have got.
- `catalog`: finds the image, and determines whether it was pulled or imported.
- `candidates`: chooses among the images that a name could mean.
- `local_images`: publishes this node's images to the catalog.
- `scope`: serves a manifest only under the repositories that it was pulled from.
"""
