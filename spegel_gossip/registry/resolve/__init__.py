"""Name resolution for container runtimes.

While the registry responds, a pull ends as it would without the mirror; only the bytes come from peers. When
the registry is down, the cluster steps in.

- `decision`: the rule, as one table.
- `resolver`: collects the table's inputs for a request, and applies the result.
- `upstreams`, `probe`: the state of the registry, which selects the row.
- `catalog`, `pulls`: the cluster's image for a name and its origin, which selects the column.
- `scope`: keeps each manifest within the repositories that it was pulled from.
"""
