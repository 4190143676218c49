"""What the mirror knows of the way in which this node's containerd pulls.

model           the configuration, directories, hosts and trust, each known or unknown
second_opinion  has containerd confirm a failed probe, because its proxy and resolver are unknown
"""
