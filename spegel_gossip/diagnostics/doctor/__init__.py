"""Checks that the `doctor` command runs in its own process. The node also runs some from `machine.py`."""
