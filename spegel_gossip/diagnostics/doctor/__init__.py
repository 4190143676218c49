"""Looks at the machine around a node: the node itself does, and `doctor` where no node runs."""
