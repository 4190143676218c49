"""A private prefetch's names go whichever call to containerd fails, and those of a pod's pull stay."""

import shutil
from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.interfaces.content import ContentStoreError, ContentStoreUnavailableError
from spegel_gossip.interfaces.pulling import PullFailedError, PullProblem
from spegel_gossip.interfaces.spares import Image
from spegel_gossip.oci.descriptor import Descriptor
from spegel_gossip.oci.digest import Digest
from spegel_gossip.oci.reference import Reference
from spegel_gossip.stores.containerd.copies import prefetched, pull_journal
from spegel_gossip.stores.inventory import ImageRecord

ROOT = Descriptor(Digest.of(b"manifest"), 8, "application/vnd.oci.image.manifest.v1+json")
CONFIG = Descriptor(Digest.of(b"config"), 6, "application/vnd.oci.image.config.v1+json")
TAG, PINNED, ID = "r.io/app:v1", f"r.io/app@{ROOT.digest}", str(CONFIG.digest)
CALLS = 10
AFTER_THE_PULL = 2


class Containerd:
    def __init__(self):
        self.records, self.in_use, self.calls, self.before_call = {}, set(), 0, lambda: None

    def step(self):
        self.before_call()
        self.calls += 1

    def fail_at(self, *numbers):
        def fail():
            if self.calls in numbers:
                self.calls += 1
                raise ContentStoreUnavailableError("containerd is not responding")

        self.before_call = fail

    async def call(self, function):
        await trio.lowlevel.checkpoint()
        return function(self)

    async def pull(self, name=TAG):
        await trio.sleep(1)
        self.records |= {one: ImageRecord(one, ROOT, trio.current_time()) for one in (name, PINNED, ID)}
        self.step()

    def images(self):
        self.step()
        return list(self.records.values())

    def images_in_use(self):
        self.step()
        return self.in_use

    def delete_image(self, name):
        self.step()
        del self.records[name]


async def run_inline(function, *args):
    return function(*args)


async def describe(name, _root):
    return Image(name=name, manifests=(ROOT,), parts=(CONFIG,), updated_at=0)


@pytest.fixture
def containerd(monkeypatch):
    # The virtual clock would jump while a thread writes.
    monkeypatch.setattr(pull_journal, "run_in_thread", run_inline)
    monkeypatch.setattr(prefetched, "ContainerdService", Containerd)
    return Containerd()


def mirror(containerd, state_dir):
    async def adopt(_image, _kind):
        await containerd.call(Containerd.step)

    keeper = SimpleNamespace(store=SimpleNamespace(link=containerd))
    copier = SimpleNamespace(keeper=keeper, adopt=adopt, wall_clock=trio.current_time)
    return prefetched.PrefetchedImages(copier, None, state_dir=state_dir)


async def prefetch(copies, pull, name=TAG):
    return await copies.pull_unnamed(Reference.parse(name), pull, describe)


async def run_for_a_while(copies):
    with trio.move_on_after(60):
        await copies.run(describe)


@pytest.mark.parametrize("length", [1, 5])
@pytest.mark.parametrize("first", range(CALLS))
async def test_the_names_go_whichever_calls_fail(autojump_clock, containerd, tmp_path, first, length):
    copies = mirror(containerd, tmp_path)
    containerd.fail_at(*range(first, first + length))

    with suppress(ContentStoreError):
        await prefetch(copies, containerd.pull)
    await run_for_a_while(copies)

    assert containerd.calls > first
    assert (containerd.records, list(tmp_path.iterdir())) == ({}, [])


@pytest.mark.parametrize("name", [TAG, PINNED])
@pytest.mark.parametrize("had_it", [False, True])
async def test_a_restart_after_a_crash_at_any_step_leaves_the_earlier_names(
    autojump_clock, containerd, tmp_path, name, had_it
):
    if had_it:
        await containerd.pull(name)
    before, state, crashes = set(containerd.records), tmp_path / "state", []
    state.mkdir()
    containerd.before_call = lambda: crashes.append(
        (dict(containerd.records), shutil.copytree(state, tmp_path / str(len(crashes))))
    )
    await prefetch(mirror(containerd, state), lambda: containerd.pull(name), name)

    assert len(crashes) > AFTER_THE_PULL
    for records, saved in crashes:
        survivor = Containerd()
        survivor.records = records
        await run_for_a_while(mirror(survivor, saved))
        assert set(survivor.records) == before


@pytest.fixture
async def failed(containerd, tmp_path):
    copies = mirror(containerd, tmp_path)
    containerd.fail_at(AFTER_THE_PULL)
    with pytest.raises(ContentStoreError):
        await prefetch(copies, containerd.pull)
    return copies


async def test_a_second_run_does_not_take_the_leftovers_for_a_pods_image(autojump_clock, containerd, failed):
    assert not await failed.has_pulled(Reference.parse(TAG), ROOT.digest)
    assert await prefetch(failed, containerd.pull) == ROOT.digest
    assert containerd.records == {}


@pytest.mark.parametrize("name", [TAG, PINNED, "r.io/app:latest"])
async def test_a_pods_later_pull_keeps_the_names(autojump_clock, containerd, failed, tmp_path, name):
    await containerd.pull(name)

    await run_for_a_while(mirror(containerd, tmp_path))

    assert set(containerd.records) == {name, TAG, PINNED, ID}


async def test_a_container_keeps_the_names(autojump_clock, containerd, tmp_path):
    containerd.in_use = {ID}

    await prefetch(mirror(containerd, tmp_path), containerd.pull)

    assert set(containerd.records) == {TAG, PINNED, ID}


async def test_a_refused_prefetch_leaves_the_names_of_a_pull_beside_it(autojump_clock, containerd, tmp_path):
    async def pull():
        await containerd.pull()
        raise PullFailedError(PullProblem.UNAUTHORISED, "401")

    with pytest.raises(PullFailedError):
        await prefetch(mirror(containerd, tmp_path), pull)

    assert (set(containerd.records), list(tmp_path.iterdir())) == ({TAG, PINNED, ID}, [])


async def test_a_pull_that_is_cancelled_too_late_loses_its_names(autojump_clock, containerd, tmp_path):
    async def pull():
        await containerd.pull()
        scope.cancel()
        await trio.sleep_forever()

    with trio.CancelScope() as scope:
        await prefetch(mirror(containerd, tmp_path), pull)

    assert containerd.records == {}


async def test_nothing_is_pulled_if_the_journal_cannot_be_written(autojump_clock, containerd, tmp_path):
    with pytest.raises(ContentStoreError, match="check the state directory"):
        await prefetch(mirror(containerd, tmp_path / "missing"), pytest.fail)


@pytest.mark.parametrize("content", ["", "[]", '{"name": "no name", "before": {}}'])
async def test_a_damaged_journal_is_ignored(autojump_clock, containerd, tmp_path, content):
    (tmp_path / "prefetch.json").write_text(content)

    assert await prefetch(mirror(containerd, tmp_path), containerd.pull) == ROOT.digest
