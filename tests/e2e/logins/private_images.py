"""Pulls private images, and reads what the nodes and the registry have recorded about them."""

from lab import images
from lab.kubelet import pull
from lab.process import wait_until
from lab.tokens import LOGIN

POLICY = r"--resolve-policy=^registry\.lab/=login"
WRONG = ("lab", "mistyped-password")


def image_id(image):
    return image.blobs[0].digest


def hold(lab, node, seed, repository="team/app", tag="v1", login=LOGIN, make=images.image):
    name = lab.registry.push(image := make(seed), repository, tag)
    assert pull(node, name, login).image_id == image_id(image)
    wait_until(
        lambda: sum(one.is_manifest and one.is_probe for one in lab.registry.requests()) >= 2,
        what="a probe with its token",
    )
    return name, image


def saved_grants(node):
    return [subject for subject in node.saved_facts("granted") if " at " in subject]


def wait_grants(node, count):
    wait_until(lambda: len(saved_grants(node)) >= count, what=f"{count} saved grants", logs=[node.log])


def downloads(lab):
    sent = [one for one in lab.registry.requests() if one.method == "GET" and one.status in {200, 206}]
    return [one.path.rpartition("/")[2] for one in sent if "sha256:" in one.path]
