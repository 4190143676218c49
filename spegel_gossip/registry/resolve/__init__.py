"""Resolves image names to digests for container runtimes.

While the upstream registry is up, it resolves names and checks credentials, and peers only supply the
content. While the registry is down, the cluster resolves the names of the images that it holds.

- `decision`: the table that decides whether the registry or the cluster resolves a name.
- `resolver`: collects the table's inputs for a request, and applies the result.
- `upstreams`, `probe`: determine whether the registry is up, which selects the row.
- `catalog`, `pulls`: find the image and whether it was pulled or imported, which selects the column.
- `scope`: serves a manifest only under the repositories that it was pulled from.
"""
