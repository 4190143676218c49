"""The cluster's traffic totals, against the access log of a real registry."""

from e2e.herds import Herd
from lab import images
from lab.cluster import Lab
from lab.containerd import ANY
from lab.process import wait_until

CONTAINERD_VERSIONS = ANY


def test_the_traffic_totals_equal_the_registrys_count_and_outlive_nodes(lab: Lab) -> None:
    lab.start_nodes()
    a, b, c = lab.nodes
    a.wait_settled()
    image = images.image(3502, [2 * images.MIB] * 2)
    reference = lab.registry.push(image, "view/totals", "v1")
    with Herd(lab, image, reference) as herd:
        herd.begin(a, b, c)
        herd.wait_ended()

    def is_exact(observer) -> bool:
        cluster = observer.admin("/cluster")
        content = [one for one in lab.registry.requests() if one.is_blob or one.is_manifest]
        sent = sum(one.size for one in content if one.method == "GET" and one.status < 300)
        pulled = 3 * sum(blob.size for blob in (image.root, *image.blobs))
        return (cluster["upstream"], cluster["peers"]) == (sent, pulled - sent)

    wait_until(
        lambda: is_exact(c) and is_exact(b),
        what="the totals to match the registry's log",
        logs=[b.log, c.log],
    )
    totals = b.admin("/activity")["saved"]
    a.stop()
    b.restart()
    wait_until(lambda: is_exact(b), what="the totals to include the stopped node", logs=[b.log])
    assert b.admin("/activity")["saved"] | {"seconds": 0} == totals | {"seconds": 0}

    def has_whole_roll_out() -> bool:
        found = [(one["done"], one["upstream"] + one["peers"]) for one in b.admin("/cluster")["rollouts"]]
        return found == [(3, 3 * sum(blob.size for blob in image.blobs))]

    wait_until(has_whole_roll_out, what="the pulls of the stopped and the restarted node", logs=[c.log])
