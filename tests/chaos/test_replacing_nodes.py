"""With `--min-copies 2` and the registry off, images survive the replacement of every node."""

from lab import images, kubelet
from lab.absent import not_run
from lab.cluster import Lab, missing_for_lab
from lab.containerd import NEWEST
from lab.images import MIB
from lab.process import wait_until

FLAGS = ("--min-copies=2", "--spare-delay=2s", "--spare-ttl=1s", "--min-free-space=1MiB")


def test_every_image_pulls_by_tag_after_every_node_is_replaced():
    if reason := missing_for_lab():
        not_run(reason)
    with Lab(nodes=6, containerd=NEWEST) as lab:
        lab.write_hosts(lab.nodes, lists_mirror=False)
        kubelet.enable_cri(lab.nodes)
        live, replacements = lab.nodes[:3], lab.nodes[3:]
        lab.start_nodes(*FLAGS, nodes=live)
        built = [images.image(3600, [9 * MIB, 0]), images.index(3601), images.image(3602, [MIB])]
        ids, blobs = {}, {}
        for node, image in zip(live, built, strict=True):
            name = lab.registry.push(image, f"team/{node.name}", "latest")
            ids[name] = kubelet.pull(node, name).image_id
            assert ids[name]
            blobs[name] = node.containerd.digests() & image.digests
        for name in ids:
            live[0].wait_covered(name)
        lab.registry.stop()

        def is_restored():
            return all(
                sum(all(node.containerd.blob_path(one).exists() for one in digests) for node in live) == 2
                and len({node.name for node in live}.intersection(live[0].holders(name))) == 2
                for name, digests in blobs.items()
            )

        def wait_restored(event):
            seconds = wait_until(is_restored, what=f"2 copies after {event}", logs=[one.log for one in live])
            print(f"2 copies {seconds:.1f} s after {event}")  # noqa: T201 - for -rP

        wait_restored("the pulls")
        for new, is_power_cut in zip(replacements, [True, False, True], strict=True):
            old = live.pop(0)
            new.start(*FLAGS, seeds=[one.address for one in live])
            if is_power_cut:
                old.namespace.set_link(up=False)
                old.kill()
            else:
                old.stop()
            old.containerd.delete()
            live.append(new)
            new.wait_members(*(one.name for one in live))
            wait_restored(f"the loss of {old.name} was noticed")

        for node in live:
            assert not node.containerd.ctr("snapshots", "ls").splitlines()[1:]
            for name, image_id in ids.items():
                outcome = kubelet.pull(node, name)
                assert outcome.image_id == image_id, outcome.error
