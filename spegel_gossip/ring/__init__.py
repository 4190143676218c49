"""A consistent-hash ring, which maps a 64-bit position (a token) to the members that own it.

Hashing digests and tags to tokens is left to `routing.directory`.

ring      the ring, and the lookup of a token's owners
points    the positions of each member's virtual nodes
handover  the tokens whose owners differ between two rings
"""
