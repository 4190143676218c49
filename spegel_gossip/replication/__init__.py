"""Decides which images to copy to a node before a pod needs them. `stores/containerd/copies/` copies them.

prefetch  pulls an image onto selected nodes, on an operator's command
spares    keeps further copies for `--min-copies`
warming   unpacks the next version of an image
"""
