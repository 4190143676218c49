"""The twin test: two real containerds get the same node, registry and faults, and only one has the mirror.

`draw` turns a seed into a `scenario`, `run` plays it against the servers in `internet`, and `oracle` compares
the twins. A difference passes only through the list in `exceptions`.
"""
