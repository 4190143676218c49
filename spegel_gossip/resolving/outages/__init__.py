"""Keeps the evidence about each registry, and proves an outage. docs/internals/resolving.md has the rules.

shared_probes  runs probes so that pulls can share them, and records what they see
evidence       what this node has seen of one registry, without I/O
proof          turns a run of failures into the proof of an outage, with more probes and with test pulls
witnesses      asks other nodes what the registry tells them, before an outage gives a name cover
witness        answers that question for a peer
downloads      tells a failing download of a manifest from a refused one
survey         learns what an outage requires while the registry is up
survey_queue   decides which image is surveyed next, and when
survey_turn    lets one node at a time survey a registry
access         remembers which repositories are public, which images are public, and which are blocked
contacts       remembers how far the cluster's probes of a registry have got
"""
