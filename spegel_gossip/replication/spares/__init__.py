"""`--min-copies`: keeps each image complete on several nodes, so that it outlives any one of them.

The replicas that this package creates are called spares.

placement   decides where copies are added and dropped, without I/O
census      publishes this node's copies in the directory, and looks up the other nodes' copies
replicator  reviews this node's images, and offers the missing copies to peers
offer       the message that asks a peer to keep a spare
receiver    accepts offers, and copies the blobs from peers
room        decides which spares give way when disk space is short
"""
