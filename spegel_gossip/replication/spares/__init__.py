"""Spares: copies of images that a node holds without having pulled them. There are two reasons to hold one.

`--min-copies` keeps each image complete on several nodes, so that it outlives any one of them:

placement   decides where copies are added and dropped, without I/O
census      publishes this node's copies in the directory, and looks up the other nodes' copies
replicator  reviews this node's images, and offers the missing copies to peers
offer       the message that asks a peer to keep a spare

`--warm` and `--warm-updates` unpack an image before a pod needs it:

latest      spreads which images the nodes have pulled
succession  decides which image is the next version of which, without I/O
warmer      keeps those images warm
grants      spreads a layer over the nodes that warm it

Both use:

receiver    accepts offers, and copies the blobs from peers
room        decides which spares give way when disk space is short
"""
