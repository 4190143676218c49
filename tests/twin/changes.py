"""What happens to the nodes and to the registry between two pulls."""

import re
import shutil
import time
from contextlib import suppress
from functools import partial

from lab.kubelet import enable_cri
from lab.node import MIRROR_PORT
from lab.process import wait_until
from twin.scenario import FIREWALL_FAULTS
from twin.stage import image_id

HOSTS_CACHE = 5.5
"""Seconds after which Go has read /etc/hosts again."""


def _move_tag(stage):
    stage.registry.push()
    stage.update(current=image_id(stage.registry.image))


def move_host(stage, move):
    old = stage.hosts[move.host]
    if not old.has_name or old.has_moved:
        return
    new = stage.hosts[move.host] = old.moved()
    stage.serve(new)
    if stage.story.in_etc_hosts:
        for node in stage.twins.all:
            text = node.path("/etc/hosts").read_text()
            node.replace_file("/etc/hosts", text.replace(f"{old.address} ", f"{new.address} "))
        time.sleep(HOSTS_CACHE)
        if not stage.setup.platform.startswith("unit"):
            stage.update(unseen_moves=(*stage.situation.unseen_moves, move))
    stage.registry.old_addresses[move.host] = move.old_address
    if move.old_address in FIREWALL_FAULTS:
        stage.lasting_blocks |= {(old.address, port): move.old_address for port in old.ports}


def _write_files_again(stage):
    stage.write_files()
    _wait_for_entry(stage)


def _write_files_after_folder(stage):
    """Provision as a script does that writes a file only if there is none."""
    folders = {node.path(f"{node.certs}/{stage.name}"): files for node, files in stage.files.items() if files}
    for folder in folders:
        shutil.rmtree(folder)
        folder.mkdir()
    time.sleep(1)
    for folder, files in folders.items():
        for name, text in files.items():
            with suppress(FileExistsError), (folder / name).open("x") as file:
                file.write(text)
    _wait_for_entry(stage)


def _create_directory_again(stage):
    twins = stage.twins
    if stage.situation.mirror != "up":
        return
    for node in (twins.mirrored, twins.peer):
        shutil.rmtree(node.path(node.certs), ignore_errors=True)
        node.path(node.certs).mkdir(parents=True, exist_ok=True)
        for name, text in node.provisioned.items():
            node.write(name, text)
    _wait_for_entry(stage)
    if not stage.setup.platform.startswith("unit"):
        stage.update(unseen_moves=())  # A new container gets a new copy of /etc/hosts.


def _wait_for_entry(stage):
    """Give the mirrors time to return to hosts.toml. If they do not, a held image will show that."""

    def is_listed(node):
        if not node.process.is_running():  # A pod exits when a directory that it mounts is replaced.
            node.restart_container()
        names = {"_default", *(folder.name for folder in stage.twins.plain.path(node.certs).glob("*"))}
        with suppress(FileNotFoundError):
            files = (node.path(f"{node.certs}/{name}/hosts.toml") for name in names)
            return all(str(MIRROR_PORT) in file.read_text() for file in files)
        return False

    if stage.situation.mirror == "up":
        with suppress(TimeoutError):
            nodes = (stage.twins.mirrored, stage.twins.peer)
            wait_until(lambda: [*map(is_listed, nodes)] == [True, True], what="the mirror's entry")
        stage.twins.wait_for_cluster()


def _restart_containerd(stage):
    enable_cri([stage.twins.plain, stage.twins.mirrored])
    if stage.situation.mirror == "up":
        stage.twins.wait_for_cluster()
        wait_until(
            lambda: "containerd.sock" not in str(stage.twins.mirrored.problems()),
            what="the mirror to reconnect",
        )


def _remove_headers(stage):
    """containerd goes on sending them until it restarts."""
    for node in stage.twins.all:
        text = node.path(node.platform.config).read_text()
        node.replace_file(node.platform.config, re.sub(r".*\.headers\]\n.*", "", text))


def _kill_mirror(stage):
    stage.twins.mirrored.kill()
    wait_until(lambda: not stage.twins.mirrored.member_states(), what="the mirror to end")


def _start_mirror(stage):
    stage.twins.start_mirror(stage.twins.mirrored)
    stage.twins.wait_for_cluster()
    stage.update(unseen_moves=())


def _restart_mirror(stage):
    if stage.situation.mirror == "up":
        _kill_mirror(stage)
        _start_mirror(stage)


def _drop_loopback(stage):
    stage.lasting_blocks |= {("127.0.0.1", MIRROR_PORT): "dropped"}


def _bypass(stage, *, what, begin, end=lambda _stage: None):
    """Take the mirror out of the path until the story ends."""
    if stage.situation.mirror == "up":
        begin(stage)
        stage.update(mirror=what, changed_at=time.monotonic())
        stage.cleanup.callback(_wait_for_entry, stage)
        stage.cleanup.callback(stage.update, mirror="up")
        stage.cleanup.callback(end, stage)


def _command(name):
    return lambda stage: stage.twins.mirrored.cli(name)


CHANGES = {
    "tag moves": _move_tag,
    "hosts.toml is written again": _write_files_again,
    "hosts.toml follows its folder": _write_files_after_folder,
    "certs.d is created again": _create_directory_again,
    "containerd restarts": _restart_containerd,
    "headers leave config.toml": _remove_headers,
    "mirror restarts": _restart_mirror,
    "mirror dies": partial(_bypass, what="mirror dies", begin=_kill_mirror, end=_start_mirror),
    "pause": partial(_bypass, what="pause", begin=_command("pause"), end=_command("resume")),
    "loopback dropped": partial(_bypass, what="loopback dropped", begin=_drop_loopback),
}
