"""Membership: SWIM (Das, Gupta, Motivala, 2002) with Lifeguard (Dadgar, Phillips, Currey, 2018).

`engine.Swim` is the entry point. It does no I/O. The defaults come from HashiCorp's memberlist. Comments in
this package refer by number to these departures from the papers and from memberlist:

1. A higher incarnation overrides any state. In SWIM, Confirm overrides any incarnation, but a restarted pod
keeps its name and must be able to rejoin. The incarnation starts at the boot time in milliseconds, so
restarted members already outrank their tombstones. Each refutation adds one. At equal incarnation ALIVE <
SUSPECT < DEAD < LEFT, and every claim carries the full record, so merging is commutative and idempotent.
Incarnations of 2^62 and above are rejected. (`claims`)

2. The record's `boot` number identifies one run of a process. A member with a new boot has rejoined. If the
cluster remembers a higher boot for our name, we raise ours. An ALIVE or SUSPECT claim for our name with a
different boot *and* different addresses is a name conflict, which is reported and never refuted. The older
process notifies the newer one, because all other members treat the older one as a previous run. (`view`)

3. When push-pull reports the death of a member that is live in our table, we only suspect it, with the peer
as accuser. Otherwise the two sides of a healed partition would remove each other's live members. (`view`)

4. Ex-members leave tombstones. A tombstone is no longer sent or hashed after 12 h, and is dropped after 24 h.
Every 30 s one dead member is pinged and told that it is considered dead, so that it can refute. The choice
alternates between the 16 most recent and a round robin over the rest. Pings and acks carry the sender's
incarnation. A receiver starts a push-pull if the sender is unknown, dead or at another incarnation in its
table. (`prober`, `exchanges`)

5. Pings and acks carry a note: up to 24 bytes of application data. Acks also carry the sender's wall-clock
time. TCP requests are signed with the recipient's time, so a member keeps working even if its clock is days
off. (`engine`, `prober`)

6. Local health lengthens the probe round, and with it the indirect wait, but not the direct ack timeout.
Relays send a nack at 80 % of the probe timeout. As in memberlist, a failed probe costs one health point per
missing nack, or one point if there was no relay: a nack proves that the fault is the target's. After a pause
of a probe interval or more, a member abandons its current probe, takes a health point and extends its
suspicions by the pause. A shorter pause delays the ping-reqs and the verdict equally. (`prober`, `relays`)

7. Each datagram names its target (`Datagram.target`), and any other member drops it. Three confirmations
reduce a suspicion to its minimum length. If fewer than three members could confirm, it starts at the minimum.
(`suspicion`)
"""
