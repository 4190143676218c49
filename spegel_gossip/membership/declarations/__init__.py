"""Operators' declarations that hold on every node: the mirror is paused, a registry is down, a tag is purged.

`table` decides which declaration is current. `driver` shares the table with the other members, and keeps it
in the file that `saved` defines.
"""
