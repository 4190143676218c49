"""The images that the mirror stores in containerd, under names that no pod can use. Start at `copier`.

spares        lists the images, and accounts for the spares and warm images among them
prefetched    keeps a privately prefetched image without its name
pull_journal  remembers a private prefetch's pull until its names are deleted
copier        downloads an image from peers, as any kind of copy
ingest        writes one blob of a copy
unpack        unpacks a copy into the snapshotter
unpacked      tells whether a pull would have anything to download or unpack
snapshots     the calls to the snapshotter
flush         makes a snapshot survive a power cut
writeback     the system calls that `flush` uses
records       the kinds of copy, and the names and label of their records
placeholder   the image that CRI lists in place of an unpacked copy
hidden        hides an unpacked copy's manifests from containerd
deletion      deletes records and containerd leases
"""
