"""One node's view of the cluster's facts, without a network."""

from collections import Counter


class MemoryFacts(dict):
    """The items are the node's own facts. `elsewhere` has those of other nodes, which only a lookup finds."""

    own, known, publish = dict.get, dict.get, dict.__setitem__

    def __init__(self, elsewhere=None):
        self.elsewhere = {} if elsewhere is None else elsewhere
        self.holds = Counter()

    def withdraw(self, key):
        self.pop(key, None)

    def shared(self, topic):
        return sorted((one for one in self.items() if one[0].topic == topic), key=lambda one: one[1].version)

    async def lookup(self, key):
        found = filter(None, (self.get(key), self.elsewhere.get(key)))
        return max(found, key=lambda fact: fact.version, default=None)

    def hold(self, topic):
        self.holds[topic] += 1

    def release(self, topic):
        self.holds[topic] -= 1
