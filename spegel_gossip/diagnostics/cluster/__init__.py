"""The state of the whole cluster, collected from its members on request.

reports     what a member reports about itself, and the wire format
inventory   lists this node's images for its report
progress    lists this node's pulls for its report
traffic     keeps the byte totals across restarts and departures
early_pulls counts what a new node pulled before its mirror ran
collector   serves this node's reports and requests those of other members
health      merges the members' health checks into one result
catalog     merges the members' image lists
cover_count counts the images in use that lack outage cover, for a metric
whole_images asks a manifest's holders whether they have the whole image
recent_pulls groups the members' pulls by digest
rollouts    lists the nodes that pull each image, with their bytes by source
speed       times this node's pulls, and compares the cluster's by source
shared_poll lets callers share a poll, and bounds their wait
view        builds the data for `doctor --cluster`, `images` and the status page
shapes      the JSON types of that data
"""
