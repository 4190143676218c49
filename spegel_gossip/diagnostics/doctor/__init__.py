"""Checks that the `doctor` command runs in its own process. The node reuses those of `machine`."""
