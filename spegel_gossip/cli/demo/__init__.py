"""The whole idea on one machine, without root: `spegel-gossip demo`.

A registry and a few nodes run as processes on loopback addresses, each with an image layout of its own.
A story is told with them, and every claim of it is checked against what the registry counted, what lies
in the layouts and what the nodes answer.

    run      from the first process to the last trace, and the table that sums it up
    story    what is told and must be true
    cluster  the processes, their addresses, and a pull into the layout of one
    image    the image, and whether a disk has it
    picture  what is known so far: by the pulls, and by asking the nodes all the time
    view     the picture drawn
"""
