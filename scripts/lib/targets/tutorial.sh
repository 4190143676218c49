# The command output in the tutorial.
#
# Follows docs/tutorial.md on a kubeadm cluster of three nodes, and writes what its commands print into the page.
# Needs root.
UPDATE_EXAMPLES=1 exec sh scripts/test kubeadm tests/kube/test_tutorial.py
