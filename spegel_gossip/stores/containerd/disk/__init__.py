"""Limits the space that kept layers, spares and warm images take on containerd's disks. Start at `rule`.

rule           decides what to delete, and whether something new fits
keeper         measures the disks, calls the rule, and deletes
space          sizes, the floor and the budgets
gauge          measures a file system
image_use      which images containers use, and which the kubelet could remove
labels         keeps the layers that containerd would discard
pulls          labels a pull's layers, and asks the keeper to free space for the pull
prefetch_room  stops a prefetch that does not fit
findings       what `doctor` says about kept layers
"""
