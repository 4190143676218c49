"""The swarm: the registry sends a blob once, and all who want it read it from each other as it arrives.

Decisions only: messages, events and the time go in, and messages come out. docs/swarm.md has the rules.

    node         one member's whole part; the node and the simulator drive it
    request      one request of containerd's: its sources, and when it leaves one
    asking       its question to the blob's owners
    slots        when it gives containerd's download slot back
    downloads   what arrives at this node, what its owners hear, and when it gives a lease back
    owner        who fetches, and who reads from whom
    messages     what members send each other
    codec        those messages as bytes
"""
