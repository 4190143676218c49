"""The state of the whole cluster, collected from its members on request.

reports     what a member reports about itself, and the wire format
inventory   this node's images, for its report
progress    this node's pulls, for its report
collector   serves this node's reports and requests those of other members
health      merges findings into a verdict
catalog     merges inventories into one list of images
rollouts    merges pulls into one tree per image
view        the snapshots behind `doctor --cluster`, `images` and the page
shapes      their JSON
"""
