"""Spares: copies of images that a node holds without having pulled them.

`--min-copies` keeps each image complete on several nodes, so that it outlives any one of them:

placement   decides where copies are added and dropped, without I/O
census      publishes this node's copies in the directory, and looks up the other nodes' copies
replicator  reviews this node's images, and offers the missing copies to peers
offer       the message that asks a peer to keep a spare
receiver    accepts offers, and queues their copies
room        decides which spares and warm images give way when disk space is short
"""
