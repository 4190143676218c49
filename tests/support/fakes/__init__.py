"""Fakes for tests and benchmarks: stores, peers, networks and whole swarms in memory and virtual time."""
