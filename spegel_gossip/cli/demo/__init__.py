"""`spegel-gossip demo`: a complete cluster on one machine, without root.

A registry and a few nodes run as processes on loopback addresses, each with its own image layout. A scenario
runs against them, and each step is checked against the registry's metrics, the layouts and the nodes' state.

    command   the command's options
    run       setup, cleanup and the summary table
    scenario  the steps and their checks
    cluster   the node processes and their addresses
    page      forwards a node's status page to a browser
    image     generates and verifies the test image
    state     the state to display, from pull progress and from polling the nodes
    view      renders that state
"""
