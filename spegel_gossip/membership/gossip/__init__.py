"""Drives membership: the engine of `swim` over both peer sockets.

driver     the one holder of the engine; `Gossip` is the way in
streams    push-pulls and pings over TCP
seeking    looks for members, through seeds and what is remembered
tcp_watch  finds members that answer UDP and not TCP
findings   what is wrong with the membership, and what to do
announcer  the log lines
metrics    what all of it counts
"""
