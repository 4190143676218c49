"""The HTTP/1.1 server behind the registry, peer, admin and status listeners.

server      accepts connections
limits      the connection limit, idle timeouts and disconnect detection
connection  reads requests and writes responses
head        parses and renders headers
probes      responds to `/readyz` and `/livez`
quart       forwards requests to a Quart application, which it loads on first use
"""
