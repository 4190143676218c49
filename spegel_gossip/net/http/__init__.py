"""The one HTTP/1.1 server: for containerd, for peers, for the CLI, and in front of Quart.

`server` accepts, `places` says who may stay, `connection` reads heads and writes answers, `head` parses.
"""
