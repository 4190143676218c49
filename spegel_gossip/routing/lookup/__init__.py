"""Runs the directory and swarm engines over the peer sockets.

router        implements `Router`; feeds membership and content events to the engines
sessions      yields the sources of one blob to `transfer`
queries       looks up the holders of a key
choice        orders holders
pending       the requests that wait for an owner
fetch_driver  the timer loop and message dispatch of both engines
transport     sends messages over UDP or HTTP
facts         versioned values shared through the directory
tags          tag observations and purges
reaching      which blobs the local images reference, for filters and scopes
views         diagnostic views of the ring and the directory
metrics       Prometheus metrics
"""
