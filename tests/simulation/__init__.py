"""Whole clusters of real nodes on a virtual clock, judged against the same cluster without mirrors.

scenario        what happens in a run, as plain values
draw, shrink    make a scenario from a seed (with rollouts, mishaps and dice); reduce one that fails
late_pulls, long_pulls, warm_examples   fixed scenarios
oracle          gives the verdict on a scenario (with timing, copies and faults)
aged_story, aged_oracle   a cluster that grows old, and the rules for it (with footprint)
warm_rollouts, warm_oracle   rollouts among nodes that warm images, and the rules for them
mutations       deliberate bugs, which the fixed seeds must catch
cluster         runs a scenario
clock           virtual time, CPU limits and worker threads
network, messages   links, TCP and UDP; the models' HTTP
registry        the model of a registry
content, pulls, containerd_api   the model of containerd: its store, its client and its gRPC services
"""
