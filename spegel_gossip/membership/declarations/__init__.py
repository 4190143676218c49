"""Operators' declarations that hold on every node: the mirror is paused, or a registry is down.

`table` decides which declaration is current. `driver` shares the table with the other members and saves it.
"""
