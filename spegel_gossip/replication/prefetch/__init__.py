"""Pulls an image onto selected nodes before a pod needs it.

`campaign` selects the nodes and polls their progress. `jobs` runs the pull on each node, through that node's
own store and mirror, so the nodes share the download as in any other pull. With a pull secret, only
one node pulls, and the others copy the image from their peers: see `private`.
`messages` declares what the nodes send each other.
"""
