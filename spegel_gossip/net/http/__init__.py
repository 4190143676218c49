"""The HTTP/1.1 server behind the registry, peer, admin and status listeners.

server      accepts connections
limits      the connection limit, idle timeouts and disconnect detection
connection  reads requests and writes responses
head        parses and renders headers
probes      the responses to `/readyz` and `/livez`
quart       runs a Quart application directly on these connections
hypercorn   forwards requests to an application in Hypercorn, which starts on first use
"""
