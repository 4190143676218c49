"""The types and protocols that components share, so that no component imports another's implementation.

content    the content store and its events
routing    finding the nodes that have a blob or tag
transfer   fetching a blob from peers
manifests  loading a verified manifest
declines   the reasons and errors with which the mirror leaves a request to the registry
pulling    pulling an image into the local store
spares     storing spares and warm images
facts      small versioned values that nodes share
keys       digests and tags as keys of the directory
messages   the encoding of messages between nodes, and the rules for adding a field
"""
