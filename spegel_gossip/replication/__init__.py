"""Copies images to nodes before a pod needs them.

prefetch  pulls an image onto selected nodes, on an operator's command
spares    keeps further copies for `--min-copies`, and warm images
"""
