"""A consistent-hash ring, which maps a 64-bit position (a token) to the members that own it.

Hashing digests and tags to tokens is left to `routing.directory`.
"""
