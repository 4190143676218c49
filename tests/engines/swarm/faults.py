"""Faults that strike one node of a herd."""


def kill_mirror(swarm, node):
    node.mirror.kill()
    swarm.lose(node)


def cut_off(swarm, node):
    node.host.is_cut = True
    swarm.lose(node)


def cancel(swarm, node):
    node.containerd.cancel()
    swarm.pulling.pop(node, None)


def throttle(swarm, node):
    node.host.down = node.host.up = 2_000
    swarm.pulling.pop(node, None)
