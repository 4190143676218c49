"""Who has what, and who gets it from whom: the engines of directory and swarm, driven over both peer sockets.

In the order of a pull:

    router        what the mirror asks (`Router`), and news of members and content
    finding       who holds a key, by an owner's word
    choice        which holder to try first
    fetch_driver  whom to read a spreading blob from (`FetchRouter`); sleeps for both engines
    transport     messages to members, as datagrams or requests
    tags          what is said of the tags here, when upstream said it, and what was purged
    reaching      what the images here lead to, where filters or scopes ask
    views         what people see of ring and directory
    metrics       what all of it counts
"""
