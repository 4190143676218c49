"""Cluster membership.

`discovery` finds seed addresses in the settings, DNS or the Kubernetes API. `gossip` joins the cluster
through them, and runs the SWIM protocol over the network. `declarations` shares operators' commands that hold
on every member. `clock` derives the cluster's time from the members' clocks.
"""
