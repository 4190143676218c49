"""What `images` says before an outage is what real pulls on another node then get."""

from contextlib import suppress

from e2e.logins.private_images import image_id
from kubelab.archives import write_archive
from lab import images
from lab.kubelet import pull
from lab.process import wait_until
from lab.tokens import LOGIN

HAS_DEFAULT_POLICY = True

POLICIES = [
    f"--resolve-policy=/team/{policy}$={policy}" for policy in ("login", "fallback", "registry", "cluster")
]


def test_the_list_predicts_each_pull_and_doctor_warns_of_the_images_in_use(lab, tokens):
    a, b, c = lab.nodes
    lab.start_nodes(*POLICIES)
    expected, contents = {}, {}

    def hold(repository, tag, outcome, *, by_digest=False):
        image = images.image(18_000 + len(expected))
        name = lab.registry.push(image, repository, tag)
        if by_digest:
            name = name.replace(f":{tag}", f"@{image.root.digest}")
        assert pull(a, name, LOGIN).image_id == image_id(image)
        expected[name], contents[name] = outcome, image
        return name

    used = hold("public/app", "latest", ("covered", ""))
    hold("public/app", "pinned", ("covered", ""), by_digest=True)
    discarded = hold("public/app", "discarded", ("none", "incomplete"))
    private = hold("team/default", "v1", ("none", "private"))
    hold("team/default", "pinned", ("none", "private"), by_digest=True)
    hold("team/login", "v1", ("logins", "known-logins"))
    hold("team/login", "pinned", ("logins", "known-logins"), by_digest=True)
    hold("team/fallback", "latest", ("covered", ""))
    hold("team/registry", "v1", ("none", "policy-registry"))
    hold("team/cluster", "v1", ("covered", ""))
    hold("team/cluster", "latest", ("none", "tag-policy"))
    a.containerd.ctr("content", "delete", contents[discarded].blobs[1].digest)
    imported = "registry.lab/public/imported:v1"
    expected[imported], contents[imported] = ("none", "import"), images.image(18_100)
    write_archive(contents[imported], archive := lab.directory / "import.tar", imported)
    a.containerd.ctr("images", "import", *lab.build.locally, str(archive))
    for number, name in enumerate((used, private)):
        a.containerd.ctr("containers", "create", name, f"pod-{number}", "/app")

    def listed(**query):
        return {
            row["name"]: (row["cover"], row["cause"]) for row in b.admin("/cluster/images", **query)["images"]
        }

    with suppress(TimeoutError):
        wait_until(lambda: listed() == expected, what="the surveys")
    assert listed() == expected
    wait_until(lambda: listed(in_use="1").keys() == {used, private}, what="the images in use")
    assert "no outage cover for 1 of 2 images in use" in a.doctor()[1]

    lab.registry.stop()

    # The tag policy lets the cluster resolve `latest` for its first 30 s, which the list does not count on.
    promised = {name: cover for name, (cover, cause) in expected.items() if cause != "tag-policy"}
    for node, login, covers in ((b, None, {"covered"}), (c, LOGIN, {"covered", "logins"})):
        served = {name for name in promised if pull(node, name, login).image_id == image_id(contents[name])}
        assert served == {name for name, cover in promised.items() if cover in covers}
    pull(a, private, LOGIN)
    assert "is down, and there is no outage cover for 1 image in use" in " ".join(a.doctor()[1].split())
    health = b.admin("/cluster/findings")
    (warning,) = (one for one in health["findings"] if "images in use" in one["title"])
    assert (warning["level"], health["images"]["uncovered_in_use"]) == ("warn", 1)
    assert private in warning["summary"]
    assert "=fallback" in warning["remedy"]
