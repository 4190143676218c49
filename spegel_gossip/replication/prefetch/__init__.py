"""Pulls an image onto nodes ahead of use, each through its own store and mirror.

`campaign` selects and polls the nodes, and `jobs` runs the pull on each. The swarm treats these pulls like
any others.
"""
