"""A node that warms images, with a power loss, a failing disk, small file systems, and competing pulls."""

import gzip
import io
import json
import math
import os
import re
import signal
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from fakes import page_cache
from lab import images, kubelet, pacing
from lab.containerd import BOTH
from lab.containerd_proxy import ContainerdProxy
from lab.images import MIB, Blob
from lab.process import CommandError, run, wait_until
from lab.warming import (
    ROOMY,
    boot,
    snapshot_root,
    snapshots,
    wait_finding,
    wait_idle,
    wait_no_finding,
    wait_warm,
    warm,
)
from spegel_gossip.stores.containerd.copies.writeback import has_journal

NODES = 2
CONTAINERD_VERSIONS = BOTH
WARM = "--warm=team/app"

MKFS = {
    "ext4": ("mkfs.ext4", "-q", "-b", "4096"),
    "xfs": ("mkfs.xfs", "-q"),
    "btrfs": ("mkfs.btrfs", "-q"),
    "ext4 with fast commits": ("mkfs.ext4", "-q", "-b", "4096", "-O", "fast_commit"),
}


def rarely(*values):
    return pytest.param(*values, marks=pytest.mark.matrix)


def image_with_files(name, count, size, *, is_gzipped=False, beside=(), **attributes):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for number in range(count):
            entry = tarfile.TarInfo(f"{name}-{number}")
            for attribute, value in {"size": size, **attributes}.items():
                setattr(entry, attribute, value)
            archive.addfile(entry, io.BytesIO(b"x" * size))
        for entry in beside:
            archive.addfile(entry, io.BytesIO(b"x" * entry.size))
    plain = Blob.of(images.LAYER, buffer.getvalue())
    layer = Blob.of(images.LAYER_GZIP, gzip.compress(buffer.getvalue())) if is_gzipped else plain
    return images.image_of([(layer, plain.digest)], name, "amd64")


def other_users(name, kind=tarfile.REGTYPE, *, size=0, target=""):
    """Return a layer's entry that the mirror may not open."""
    entry = tarfile.TarInfo(name)
    entry.type, entry.size, entry.linkname, entry.uid, entry.mode = kind, size, target, 42, 0o700
    return entry


LEFT_BY_APT = (
    other_users("partial", tarfile.DIRTYPE),
    other_users("lock"),
    other_users("hard-link", tarfile.LNKTYPE, target="lock"),
    other_users("link", tarfile.SYMTYPE, target="lock"),
)


@contextmanager
def mounted(node, directory, *arguments):
    """Restart a node's containerd empty, with a file system of its own at `directory`."""
    node.containerd.delete()
    directory.mkdir(parents=True)
    run("mount", *arguments, str(directory))
    try:
        kubelet.enable_cri([node])
        yield
    finally:
        node.end()
        node.containerd.kill()
        run("umount", "--lazy", str(directory))


def pull(lab, node, image, repository="team/app"):
    """Push an image, and assert that the node can pull it."""
    outcome = kubelet.pull(node, lab.registry.push(image, repository))
    assert outcome.image_id, outcome.error


def mount_for_the_mirror(node, *arguments):
    run("nsenter", f"--target={node.process.pid}", "--mount", "mount", "--no-mtab", *arguments)


def start_without_snapshots(node, seed, *flags):
    node.containerd.kill()
    node.start(WARM, ROOMY, *flags, seeds=[seed.address])
    node.wait_members("a", "b")
    mount_for_the_mirror(node, "-t", "tmpfs", "none", str(snapshot_root(node)))
    kubelet.enable_cri([node])


class Disk:
    """The device below a node's file system."""

    def __init__(self, image, descriptor, server):
        self._image, self._descriptor, self._server = image, descriptor, server
        self.fault = image.with_suffix(".fault")
        """The next write that contains this file's bytes fails, and deletes it."""

    def flushes(self):
        return self._image.with_suffix(".flushes").stat().st_size

    def cut_power(self):
        """Return a copy of the disk, which lacks what is only in the page cache."""
        crashed = self._image.with_suffix(".crashed")
        self._server.signal(signal.SIGSTOP)  # Writes during the copy would tear containerd's database.
        try:
            run("cp", f"/proc/{os.getpid()}/fd/{self._descriptor}", str(crashed))
        finally:
            self._server.signal(signal.SIGCONT)
        return crashed


@contextmanager
def own_disk(node, directory, file_system="ext4"):
    image = directory / "disk"
    run("truncate", "--size=512M", str(image))
    run(*MKFS[file_system], str(image))
    with (
        image.open("rb") as file,
        pacing.slow_device(image, math.inf) as (device, server),
        mounted(node, node.containerd.root, device),
    ):
        yield Disk(image, file.fileno(), server)


class Neighbour:
    """Another program that writes a file to containerd's file system.

    A written file does not prove that the mirror has flushed the file, because the kernel also writes data,
    for example to reclaim memory. strace therefore records the system calls of the mirror and containerd.
    Create the neighbour before these two programs start.
    """

    # Mounting an overlay counts, because the later unmount flushes the underlying file system.
    FLUSHES_EVERYTHING = re.compile(r'\bsync\(|syncfs\(|BTRFS_IOC_SYNC|mount\("overlay"')

    def __init__(self, node, directory, monkeypatch):
        self._file = node.containerd.root / "neighbour"
        self._trace = directory / "flushes.trace"
        strace = (
            "strace",
            "--daemonize",  # The traced program keeps the process ID that the lab signals.
            "--follow-forks",
            "--seccomp-bpf",
            "--quiet=all",
            "--signal=none",
            "--decode-fds=path",
            "--trace=sync,syncfs,fsync,fdatasync,sync_file_range,ioctl,mount",
            "--output-append-mode",
            f"--output={self._trace}",
        )
        monkeypatch.setattr(node, "wrapper", strace)
        monkeypatch.setattr(node.containerd, "wrapper", strace)

    def write(self):
        """Leave data in the page cache, and forget the calls so far."""
        self._trace.write_text("")
        self._file.write_bytes(b"o" * 48 * MIB)

    def forced_flushes(self):
        """Return the calls by the mirror or containerd that flush the file, or a whole file system."""
        calls = self._trace.read_text().splitlines()
        return [call for call in calls if self.FLUSHES_EVERYTHING.search(call) or str(self._file) in call]

    def has_traced(self, name):
        return f" {name}(" in self._trace.read_text()


def show_unwritten_bytes(node, count):
    """Replace the running mirror's /proc/meminfo, whose real figures depend on the whole machine."""
    text = Path("/proc/meminfo").read_text()
    for name, kibibytes in {"Dirty": count // 1024, "Writeback": 0}.items():
        text = re.sub(rf"^({name}: +)\d+", rf"\g<1>{kibibytes}", text, flags=re.MULTILINE)
    path = node.directory / f"meminfo-{count}"
    path.write_text(text)
    mount_for_the_mirror(node, "--bind", str(path), "/proc/meminfo")


def hold_up_unpacking(node, directory, monkeypatch):
    """From containerd's next start, no gzipped layer ends until the returned function is called."""
    (hold := directory / "hold").touch()
    program = directory / "unpigz"
    program.write_text(f"#!/bin/sh\ngzip -d\nwhile [ -e {hold} ] && kill -0 $PPID; do sleep 0.1; done\n")
    program.chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "CONTAINERD_DISABLE_IGZIP": "true"}
    monkeypatch.setattr(node.containerd, "environment", environment)
    return hold.unlink


def files_after_a_power_loss(node, crashed):
    with mounted(node, node.containerd.root, "-o", "loop", str(crashed)):
        paths = snapshot_root(node).glob("snapshots/*/fs/**/*")
        return sorted(b"directory" if path.is_dir() else path.read_bytes() for path in paths)


@pytest.mark.parametrize("file_system", ["ext4", *(rarely(one) for one in MKFS if one != "ext4")])
def test_a_few_flushes_save_a_warm_image_and_leave_other_programs_data_unwritten(
    lab, tmp_path, monkeypatch, file_system
):
    a, b = boot(lab)
    neighbour = Neighbour(b, tmp_path, monkeypatch)
    address, crashes = b.directory / "proxy.sock", []

    def cut_power_before_the_snapshot_is_named(method, requests, _context):
        if method.endswith("Snapshots/Commit"):  # containerd's later flushes would hide a missing one.
            crashes.append(disk.cut_power())
        return requests

    with (
        own_disk(b, tmp_path, file_system) as disk,
        closing(ContainerdProxy(address, b.containerd.socket, cut_power_before_the_snapshot_is_named)),
    ):
        lab.start_nodes(WARM, nodes=[a])
        b.start(WARM, f"--containerd-address={address}", seeds=[a.address])
        b.wait_members("a", "b")
        neighbour.write()
        flushes_before = disk.flushes()
        pull(lab, a, image := image_with_files("file", 1000, 5000, is_gzipped=True, beside=LEFT_BY_APT))
        wait_warm(b, image)
        (crashed,) = crashes
        assert disk.flushes() - flushes_before < 300  # containerd and btrfs cause most of them.
        pull(lab, b, image)
        assert neighbour.forced_flushes() == []
        assert neighbour.has_traced("sync_file_range")  # from the mirror
        assert neighbour.has_traced("fdatasync")  # from containerd

    assert files_after_a_power_loss(b, crashed) == [b""] * 3 + [b"directory"] + [b"x" * 5000] * 1000


@pytest.mark.matrix
def test_a_file_in_a_directory_that_the_mirror_cannot_open_survives_a_power_cut(lab, tmp_path):
    a, b = boot(lab)
    image = image_with_files("file", 0, 0, beside=[*LEFT_BY_APT, other_users("partial/hidden", size=5000)])
    with own_disk(b, tmp_path) as disk:
        lab.start_nodes(WARM)
        pull(lab, a, image)
        wait_until(lambda: image.root.digest in warm(b), what="the image to be warm", timeout=90)
        crashed = disk.cut_power()

    assert files_after_a_power_loss(b, crashed) == [b""] * 3 + [b"directory", b"x" * 5000]


@pytest.mark.parametrize(
    ("file_system", "access"),
    [
        ("ext4", "readable"),
        rarely("xfs", "readable"),
        rarely("btrfs", "readable"),
        rarely("xfs", "unreadable"),
        rarely("ext4", "not mounted"),
    ],
)
def test_a_failed_write_discards_the_snapshot_although_another_program_was_told_first(
    lab, tmp_path, monkeypatch, file_system, access
):
    a, b = boot(lab)
    if access == "not mounted" and lab.build.version.startswith("1.6."):
        access = "unreadable"  # This containerd cannot flush, so it warms nothing without the mount.
    owner = {"uid": 999, "mode": 0o600} if access == "unreadable" else {}
    image = image_with_files("file", 1, 12 * MIB, is_gzipped=True, **owner)
    finish_unpacking = hold_up_unpacking(b, tmp_path, monkeypatch)
    with own_disk(b, tmp_path, file_system) as disk:
        if access == "not mounted":
            lab.start_nodes(WARM, nodes=[a])
            start_without_snapshots(b, a, "--spare-budget=100MiB")
        else:
            lab.start_nodes(WARM)
        disk.fault.write_bytes(b"x" * 4096)
        pull(lab, a, image)

        def has_failed():
            if access != "readable":
                with suppress(CommandError):
                    pacing.flush(b)
            return not disk.fault.exists()

        wait_until(has_failed, what="a write to fail", logs=[b.log])
        with suppress(CommandError):
            pacing.flush(b)
        finish_unpacking()
        wait_until(lambda: has_ended_a_warming(b), what="warming to end", timeout=90)
        pull(lab, b, image)
        pacing.flush(b)

        files = list(snapshot_root(b).glob("snapshots/*/fs/file-0"))
        newest = max(files, key=lambda path: int(path.parts[-3]))
        page_cache.evict(newest)
        assert newest.read_bytes().count(b"x") == 12 * MIB


def has_ended_a_warming(node):
    return any(name.startswith("spegel_gossip_warmings_total") for name in node.metrics())


@pytest.mark.parametrize(
    ("cause", "stays_busy"),
    [("not mounted", True), rarely("not mounted", False), rarely("unreadable", False)],
)
@pytest.mark.differs_by_version
def test_a_flush_of_the_whole_file_system_waits_for_other_programs_data(
    lab, tmp_path, monkeypatch, cause, stays_busy
):
    a, b = boot(lab)
    neighbour = Neighbour(b, tmp_path, monkeypatch)
    if lab.build.version.startswith("1.6."):
        cause = "unreadable"  # This containerd cannot flush, so it warms nothing without the mount.
    owner = {"uid": 999, "mode": 0o600} if cause == "unreadable" else {}
    pulled, warmed = (image_with_files(name, 50, 10_000, **owner) for name in ("pulled", "warmed"))
    with own_disk(b, tmp_path) as disk:
        lab.start_nodes(WARM, nodes=[a, b] if owner else [a])
        if not owner:
            start_without_snapshots(b, a, "--spare-budget=10MiB")
        neighbour.write()
        show_unwritten_bytes(b, 48 * MIB)
        pull(lab, a, pulled)
        wait_until(lambda: list(snapshot_root(b).glob("snapshots/*/fs/pulled-49")), what="the last file")
        pull(lab, b, pulled)
        wait_idle(b)
        assert neighbour.forced_flushes() == []

        if not stays_busy:  # Otherwise the mirror flushes when its wait times out.
            show_unwritten_bytes(b, 0)
        kubelet.remove(b, pulled.blobs[0].digest)
        wait_until(lambda: not snapshots(b), what="the pulled image to go")
        pull(lab, a, warmed, "team/app-two")
        wait_until(lambda: warmed.root.digest in warm(b), what="the image to be warm", timeout=90)
        crashed = disk.cut_power()
        assert neighbour.forced_flushes()

    assert files_after_a_power_loss(b, crashed) == [b"x" * 10_000] * 50


def test_warm_images_leave_a_separate_image_file_system_to_pulls(lab):
    a, b = boot(lab)
    with mounted(b, snapshot_root(b), "-t", "tmpfs", "-o", "size=20m", "none"):
        lab.start_nodes(WARM)
        pull(lab, a, image_with_files("large", 18, MIB))
        wait_finding(b, "no room for the image")
        pull(lab, a, fitting := image_with_files("fitting", 14, MIB))
        wait_warm(b, fitting)

        pull(lab, b, image_with_files("pulled", 14, MIB), "other")

        assert not warm(b)


@pytest.mark.parametrize(
    ("files", "finding"),
    [(1850, "reached --min-free-space"), pytest.param(1200, "was removed", marks=pytest.mark.matrix)],
)
def test_warm_images_leave_inodes_to_pulls(lab, files, finding):
    a, b = boot(lab)
    with mounted(b, b.containerd.root, "-t", "tmpfs", "-o", "size=100m,nr_inodes=2000", "none"):
        lab.start_nodes(WARM)
        pull(lab, a, image_with_files("many", files, 0))
        wait_finding(b, finding)
        wait_until(lambda: os.statvfs(b.containerd.root).f_ffree > 1900, what="the inodes", logs=[b.log])
        pull(lab, a, few := image_with_files("few", 600, 0))
        wait_warm(b, few)

        pull(lab, b, image_with_files("pulled", 1200, 0), "other")


@pytest.mark.matrix
def test_a_node_that_cannot_measure_its_snapshots_needs_a_budget(lab):
    a, b = boot(lab)
    lab.start_nodes(nodes=[a])
    pull(lab, a, image := images.image(5301))

    start_without_snapshots(b, a)
    wait_finding(b, "this node warms no images")
    wait_idle(b)
    assert not snapshots(b)

    b.stop()
    start_without_snapshots(b, a, "--spare-budget=10MiB")
    if lab.build.version.startswith("1.6."):
        wait_finding(b, "can flush")
        b.stop()
        b.start(WARM, ROOMY, seeds=[a.address])
    wait_warm(b, image)
    wait_no_finding(b, "this node warms no images")


@pytest.mark.matrix
@pytest.mark.differs_by_version
def test_a_warm_snapshot_has_the_labels_of_a_pulled_one(lab):
    a, b = boot(lab)
    lab.start_nodes(WARM, ROOMY)
    pull(lab, a, image := images.image(5302, [0, 0]))
    wait_warm(b, image)

    def labels(node):
        names = [row.split()[0] for row in node.containerd.ctr("snapshots", "ls").splitlines()[1:]]
        infos = (json.loads(node.containerd.ctr("snapshots", "info", name)) for name in names)
        return {(info["Name"], *label) for info in infos for label in info["Labels"].items()}

    pulled, warmed = labels(a), labels(b)
    if lab.build.is_at_least(2, 3):
        assert pulled == warmed
    else:
        assert pulled < warmed  # This containerd sets fewer labels, and ignores the others.


def test_the_pull_of_a_killed_containerd_does_not_hold_up_warming(lab):
    a, b = boot(lab)
    b.namespace.limit_bandwidth(8)
    with ThreadPoolExecutor() as pool:
        pool.submit(kubelet.pull, b, lab.registry.push(images.image(5303, [64 * MIB]), "other"))
        wait_until(lambda: b.containerd.ingested_bytes() >= MIB, what="the layer to arrive")
        kubelet.enable_cri([b])
    b.namespace.lift_bandwidth_limit()
    assert "extract-" in b.containerd.ctr("snapshots", "ls")
    lab.start_nodes(WARM, ROOMY)

    pull(lab, a, image := images.image(5304))

    def is_warm():
        assert "waiting for a pull" not in json.dumps(b.admin("/findings"))
        return warm(b) == [image.root.digest]

    wait_until(is_warm, what="the image to be warm", logs=[b.log])


@pytest.mark.matrix
def test_waiting_for_a_pull_shows_in_doctor_holds_up_no_spare_and_ends(lab):
    a, b = boot(lab)
    b.containerd.ctr("snapshots", "prepare", "extract-1 sha256:0")  # as a pull that hangs
    lab.start_nodes(WARM, ROOMY, "--min-copies=2", "--min-copies-match=spared", "--spare-delay=1s")
    pull(lab, a, image := images.image(5305))
    wait_finding(b, "waiting for a pull")

    pull(lab, a, spare := images.image(5306), "spared")

    wait_until(lambda: spare.digests <= b.containerd.digests(), what="the spare", logs=[b.log])
    assert "waiting for a pull" in b.cli("doctor")
    wait_warm(b, image)


def snapshots_ever_begun(node):
    """containerd numbers the directories of snapshots from 1, and never reuses a number."""
    return max(int(name) for name in snapshots(node))


@pytest.mark.matrix
def test_frequent_small_pulls_restart_a_large_layer_at_most_once(lab):
    a, b = boot(lab)
    lab.start_nodes(WARM, ROOMY)
    pull(lab, a, image := images.image(5307, [400 * MIB]))
    wait_until(lambda: snapshots(b), what="the unpacking to start", logs=[b.log])
    small_pulls = 0

    def pull_until_warm():
        nonlocal small_pulls
        pull(lab, b, images.image(5400 + small_pulls, [8 * MIB]), "other")
        small_pulls += 1
        return warm(b) == [image.root.digest]

    wait_until(pull_until_warm, what="the image to be warm", logs=[b.log])
    attempts_at_the_large_layer = snapshots_ever_begun(b) - small_pulls
    if has_journal(b.containerd.root):
        attempts_at_the_large_layer -= 1  # the empty snapshot that commits the journal
    assert attempts_at_the_large_layer <= 2
