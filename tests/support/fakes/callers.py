"""A stand-in for the knowledge of who has connected."""

from dataclasses import replace
from ipaddress import ip_address

from spegel_gossip.admission.callers import ROOT, Caller

NODE_SERVICE = Caller(address=ip_address("127.0.0.1"), is_local=True, uid=ROOT)


class OnlyRoot:
    """A `CallerLookup` for a node on which every client is root and has the entry's key."""

    own = NODE_SERVICE

    @classmethod
    async def open(cls):
        return cls()

    def identify(self, exchange):
        return replace(NODE_SERVICE, has_key=True)
