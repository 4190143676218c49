"""The directory: which member has which key, kept by three owners of each key.

Soft state all of it: only a holder says what it has, owners never invent, and
whatever is lost is told again. Every member is a holder, an owner and an asker;
`engine` is the three in one, for the shell and for the simulation:

    advertisement  a holder numbers what it has, and tells the owners until they have acknowledged it
    shard          an owner keeps what it was told
    answering      it answers from that, and says whether its "nobody" counts
    inquiry        an asker chooses whom to ask, and concludes from the answers
    purges         all forget what a tag named until an operator said so

They share:

    keys           digests and tags as bytes, and their place on the ring
    messages       what members tell each other: records, summaries, questions
    codec          those messages as bytes
    membership     who lives, the ring made of them, and the rings before it
"""
