"""`--warm` and `--warm-updates` unpack an image before a pod needs it. A warm image is a kind of spare.

latest      spreads which images the nodes have pulled, or have begun to pull
begun       notices that this node has begun the first pull of an image
succession  decides which image is the next version of which, without I/O
warmer      decides which of those images to copy, and when
"""
