"""Copies images to nodes before a pod needs them."""
