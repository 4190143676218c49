"""Decides which node to fetch content from.

interface  what other packages may ask of routing
directory  pure engine: which nodes hold a blob or tag
swarm      pure engine: which node fetches a new blob from upstream, and where the others read it
lookup     runs both engines over the network and implements the interface
"""
