"""Cluster membership and failure detection, using the SWIM protocol with the Lifeguard extensions.

The entry point is `engine.Swim`, which does no I/O. The default parameters come from HashiCorp's memberlist.
The papers are SWIM (Das, Gupta, Motivala, 2002) and Lifeguard (Dadgar, Phillips, Currey, 2018).

The protocol:

engine          the state machine, which connects the other modules
prober          detects failed members
relays          pings a target on behalf of another member
suspicion       the timer after which a suspect counts as dead
local_health    estimates whether the local member is slow
gossiper        sends the claims that `dissemination` has queued
exchanges       push-pulls
receiver        dispatches incoming datagrams
courier         builds outgoing datagrams
outbox          queues datagrams, requests and `events` for the driver

Its state:

view            the local member's view of the cluster
members         the membership table, which `buckets` hashes for push-pulls
member          one member's record, with its `address`
member_order    the order in which members are probed and gossiped to
claims          decides which of two claims wins
conflicts       other processes that use the local member's name
config          the protocol's parameters
introspection   counters and details for diagnostics

The wire format:

messages        the message types
codec           encodes datagrams, with `claim_codec` for their claims
exchange_codec  encodes push-pulls
names           validates and hashes member and cluster names

Terms used in this package:

claim        a statement that a member is ALIVE, SUSPECT, DEAD or has LEFT
incarnation  the version number of a claim, which a member raises to refute a claim about itself
boot number  identifies one run of a member's process; normally its start time in milliseconds
tombstone    the table entry of an ex-member, which is a member that died or left
push-pull    an exchange of membership tables between two members over TCP
relay        a member that pings a target on behalf of another member, in response to a ping-req
nack         a relay's reply that the target has not responded
accuser      the member that reported another member as suspect
local health a score that rises when a member sees signs that it is slow itself

The implementation deviates from the papers and from memberlist in seven ways:

1. Dead members can rejoin (`claims`). In SWIM a death is final, but a restarted pod keeps its name. Here a
claim with a higher incarnation overrides any state. The incarnation starts at the boot number, so a restarted
member overrides its own tombstone. Each refutation adds one, and values of 2^62 and above are rejected. At
equal incarnations, the order of precedence is ALIVE < SUSPECT < DEAD < LEFT. Every claim carries the member's
full record, so the result of merging does not depend on order or duplicates.

2. Restarts and duplicate names are detected (`view`). A member with a new boot number has restarted. If the
cluster remembers a higher boot number for the local member, the local member raises its own. An ALIVE or
SUSPECT claim with the local name, a different boot number and different addresses means that two processes
use one name. This conflict is reported and never refuted. The older process notifies the newer process
directly, because all other members ignore the older process as a previous run.

3. A push-pull cannot declare a live member dead (`view`). If the peer reports such a death, the member only
becomes a suspect, with the peer as its accuser. Otherwise the two sides of a healed network partition would
remove each other's live members.

4. Dead members are still contacted, so that partitions heal (`prober`, `exchanges`). A tombstone is shared
with peers for 12 hours and deleted after 24 hours. Every 30 s, one dead member is pinged and sent its DEAD
claim, so that it can refute the claim. The target is chosen alternately from the 16 most recent deaths and
from the older ones. Pings and acks carry the sender's incarnation. The receiver starts a push-pull if its
table lacks the sender, lists the sender as dead, or has a different incarnation.

5. Pings and acks carry extra data (`engine`, `prober`). Both can carry a note, which is up to 24 bytes of
application data. Acks also carry the sender's wall-clock time. TCP requests are then signed with the
recipient's time, so a member keeps working even if its clock is wrong by days.

6. A slow member is more careful about suspecting others (`prober`, `relays`). A high local health score
lengthens the probe round, and so the wait for indirect acks, but not the timeout for a direct ack. Relays
send a nack after 80 % of the probe timeout, which proves that the prober's own network works. As in
memberlist, a failed probe raises the score by one for each missing nack, or by one if there was no relay. A
process that was paused for at least a probe interval abandons its current probe, raises its score by one, and
extends its suspicion timers by the length of the pause. A shorter pause delays the ping-reqs and the end of
the probe round by the same amount.

7. Each datagram names its recipient (`Datagram.target`), and any other member drops the datagram. Three
confirmations reduce a suspicion timeout to its minimum (`suspicion`). If fewer than three members could
confirm the suspicion, the timeout starts at the minimum.
"""
