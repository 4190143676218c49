"""Random faults on a cluster whose nodes keep pulling images. `scripts/test chaos` runs it.

- `plan`: the node configurations, image releases and faults that a seed selects
- `oracle`: the outcomes that each pull may have
- `run`: executes a plan on real containerds
"""
