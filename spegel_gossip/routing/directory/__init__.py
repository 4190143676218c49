"""The directory: a distributed table of which members hold each key (a digest or tag).

The ring assigns each key to three *owners*. A *holder* has the content and advertises it to those owners.
This is soft state: only a holder creates records about itself, and it resends any that are lost. Every member
is holder, owner and requester at once.

    engine         combines the three roles, without I/O
    advertisement  holder: sends records to their owners until they are acknowledged
    shard          owner: stores the records
    key_owner      owner: answers lookups, and says whether a miss is authoritative
    hedged_lookup  requester: chooses the owners to ask and interprets their answers
    messages       records, checksums and message types
    codec          their wire format
    membership     live members, and the current and recent rings
"""
