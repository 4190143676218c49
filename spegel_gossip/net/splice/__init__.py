"""The only place that moves blob bytes: by splice, from files and from other nodes' sockets.

Python decides, the kernel copies. `pump` owns the loop's share of that work.
"""
