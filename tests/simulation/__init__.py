"""Whole clusters of real nodes on a virtual clock, judged against the same cluster without mirrors.

scenario        what happens in a run, as plain values
draw, shrink    make a scenario from a seed; reduce one that fails
oracle          compares each pull with its time and result without mirrors
cluster         runs a scenario
clock           virtual time, CPU limits and worker threads
network, messages   links, TCP and UDP; the models' HTTP
registry        the model of a registry
content, pulls, containerd_api   the model of containerd: its store, its client and its gRPC services
"""
