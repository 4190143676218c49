"""Runs the `swim` engine over the peer sockets.

driver     owns the engine; `Gossip` is the entry point
streams    push-pulls and pings over TCP
joining    joins through seeds and cached addresses
tcp_watch  detects members that this node cannot reach over TCP
inbound    detects that members cannot reach this node
distances  measures the round-trip time to members
roster     tells removed members from failed ones
findings   membership health checks
event_log  log lines
metrics    Prometheus metrics
"""
