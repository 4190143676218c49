from contextlib import suppress
from pathlib import Path

import pytest
import trio

from integration.client.scripted import Request, Response, Script, ScriptedRegistry, error, serving
from lab import images
from spegel_gossip.interfaces.pulling import ImagePuller, PullFailedError, PullProblem
from spegel_gossip.oci.reference import Reference, TagName
from spegel_gossip.stores.layout.directory import LayoutDirectory
from spegel_gossip.stores.layout.puller import LayoutPuller

IMAGE = images.image(1, [0, 300_000])


@pytest.fixture(autouse=True)
def nobodys_logins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))


async def started(nursery: trio.Nursery, script: Script) -> ScriptedRegistry:
    registry = ScriptedRegistry(script)
    await nursery.start(registry.run)
    return registry


async def test_the_image_is_pulled_through_the_mirror(nursery: trio.Nursery, tmp_path: Path) -> None:
    mirror = await started(nursery, serving(IMAGE))
    puller: ImagePuller = LayoutPuller(tmp_path / "layout", mirror=mirror.url)
    tag = TagName.parse("registry.example.com/team/app:v1")

    await puller.pull(Reference.parse(str(tag)))

    [entry] = LayoutDirectory(tmp_path / "layout").read_index().entries
    assert (entry.tag, str(entry.target.digest)) == (tag, IMAGE.root.digest)
    assert all(
        ("ns", "registry.example.com") in request.query
        for request in mirror.requests
        if "/team/" in request.path
    )


@pytest.mark.parametrize(
    ("status", "problem"),
    [(404, PullProblem.UNKNOWN_IMAGE), (401, PullProblem.UNAUTHORISED), (400, PullProblem.FAILED)],
)
async def test_failures_are_classified(
    status: int, problem: PullProblem, nursery: trio.Nursery, tmp_path: Path
) -> None:
    def refuse(request: Request) -> Response:
        return error(status, **({"WWW-Authenticate": 'Basic realm="x"'} if status == 401 else {}))

    registry = await started(nursery, refuse)
    puller = LayoutPuller(tmp_path / "layout", mirror=registry.url)

    with pytest.raises(PullFailedError) as caught:
        await puller.pull(Reference.parse(f"{registry.host}/team/app:v1"))

    assert caught.value.problem is problem
    assert registry.host in caught.value.detail
    assert "\n" not in caught.value.detail


# On a busy machine the process exits so slowly that trio warns and sends SIGKILL, which ends it too.
@pytest.mark.filterwarnings("ignore:process .* ignored SIGTERM:RuntimeWarning")
async def test_a_cancelled_pull_ends_its_process(nursery: trio.Nursery, tmp_path: Path) -> None:
    asked_once = trio.Event()

    def hold(request: Request) -> Response:
        asked_once.set()
        return error(503)

    registry = await started(nursery, hold)
    puller = LayoutPuller(tmp_path / "layout", mirror=registry.url)
    async with trio.open_nursery() as pulling:
        pulling.start_soon(puller.pull, Reference.parse(f"{registry.host}/team/app:v1"))
        await asked_once.wait()
        assert is_in_a_command_line(tmp_path / "layout")
        pulling.cancel_scope.cancel()

    assert not is_in_a_command_line(tmp_path / "layout")


def is_in_a_command_line(path: Path) -> bool:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if bytes(path) in (process / "cmdline").read_bytes():
                return True
    return False
