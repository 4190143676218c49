import os

import pytest
import trio

from fakes.configured_containerd import ConfiguredContainerd
from spegel_gossip.oci.reference import Reference
from spegel_gossip.probes.login import NO_LOGIN, UNREADABLE_LOGIN, LoginIdentity, login_key
from spegel_gossip.pullpath.model import PullPath
from spegel_gossip.pullpath.own_login import OwnLogins
from spegel_gossip.resolving.outages.evidence import IDLE_TIMEOUT
from spegel_gossip.resolving.testpull.refusals import REFUSAL_TTL, Refusals
from spegel_gossip.swim.address import Address

SECRET = LoginIdentity(login_key("docker.io", b"user", "pässword".encode(), None))
TABLE = 'plugins."io.containerd.cri.v1.images".registry'
HUB = f'[{TABLE}.configs."registry-1.docker.io".auth]\n'
PLAIN = 'username = "user"\npassword = "pässword"\n'


@pytest.fixture
def node(tmp_path):
    def start(config, hosts="", *, port=21500, containerd=None, **path):
        (folder := tmp_path / "certs.d" / "docker.io").mkdir(parents=True, exist_ok=True)
        (folder / "hosts.toml").write_text(f'{hosts}\n[host."http://127.0.0.1:{port}"]\n')
        deprecated = [key for key in ("configs", "auths") if f".{key}." in config]
        running = ConfiguredContainerd(tmp_path, **{"deprecated": deprecated} | (containerd or {}))
        running.start(f"version = 3\n{config}")
        return OwnLogins(
            PullPath(
                hosts_dirs=[folder.parent],
                mirror=Address("127.0.0.1", 21500),
                containerd_address=tmp_path / "socket",
                **{"configuration": running.read} | path,
            )
        )

    return start


@pytest.mark.parametrize(
    ("config", "login"),
    [
        (HUB + PLAIN, SECRET),
        (HUB + 'Username = "user"\nPassword = "pässword"\nauth = "ignored"', SECRET),
        (HUB + 'auth = "dXNlcjpww6Rzc3dvcmQ="', SECRET),
        (f'[{TABLE}.auths."https://registry-1.docker.io"]\n{PLAIN}', SECRET),
        (f'[{TABLE}.auths."registry-1.docker.io"]\n{PLAIN}', SECRET),
        (HUB + 'identitytoken = "t"', LoginIdentity(login_key("docker.io", None, None, b"t"))),
        (f'[{TABLE}.configs."docker.io".auth]\n{PLAIN}', NO_LOGIN),  # containerd looks up the host
        (f'[{TABLE}.headers]\nX-Site = ["a"]', NO_LOGIN),
        (HUB + "username = 5", UNREADABLE_LOGIN),
        (HUB + 'auth = "a"', UNREADABLE_LOGIN),
        ("[", UNREADABLE_LOGIN),
    ],
)
async def test_every_spelling_of_a_login_is_the_pull_secret_with_that_content(node, config, login):
    assert await node(config).of("docker.io") == login


async def test_whatever_else_may_authorize_a_pull_makes_another_login(node, tmp_path):
    (tmp_path / "client.pem").write_text("a certificate")
    headers = (
        "",
        f'client = "{tmp_path}/client.pem"',
        '[header]\nauthorization = "Basic a"',
        '[header]\nauthorization = "Basic b"',
    )

    logins = {await node(config, one).of("docker.io") for config in ("", HUB + PLAIN) for one in headers}

    assert len(logins - {UNREADABLE_LOGIN}) == 8


async def test_an_api_key_is_no_login_but_binds_the_grants_of_secrets(node):
    headers = "", '[header]\nx-api-key = "a"', '[header]\nx-api-key = "b"'

    logins = [await node("", one).of("docker.io") for one in headers]

    assert logins == [NO_LOGIN] * 3
    assert len({one.host_key for one in logins}) == 3


@pytest.mark.parametrize(
    ("config", "hosts"),
    [("", 'client = "hidden.pem"'), ("", "[")],
    ids=["certificate", "hosts.toml"],
)
async def test_unreadable_settings_keep_a_secrets_grant_from_every_other_node(node, config, hosts):
    plain = await node("").of("docker.io")
    one, other = node(config, hosts), node(config, hosts)

    logins = [await each.of("docker.io") for each in (one, one, other)]

    assert logins == [UNREADABLE_LOGIN] * 3
    first, again, elsewhere = (login.host_key for login in logins)
    assert len({first, elsewhere, plain.host_key}) == 3
    assert again == first  # Each new key would cost a slow hash, and displace another login's grant.


async def host_key(logins, shown=None):
    async def ask_cri(_name):
        return shown

    return await logins.host_key(Reference.parse("team/app"), ask_cri)


@pytest.mark.parametrize("hosts", ["", '[header]\nx-site = "a"'])
async def test_the_headers_that_cri_shows_bind_grants_as_those_in_a_readable_file_do(node, hosts):
    config = f'[{TABLE}.headers]\nX-Key = ["a", "b"]'
    read = [await host_key(node(one, hosts), {"unused": "1"}) for one in ("", config)]

    shown = [await host_key(node("[", hosts), {"accept": "*/*"} | one) for one in ({}, {"x-key": "a, b"})]

    assert shown == read
    assert read[0] != read[1]
    assert bool(read[0]) == bool(hosts)


async def test_headers_that_are_neither_read_nor_shown_keep_a_secrets_grant_from_every_other_node(node):
    assert len({"", await host_key(node("[")), await host_key(node("["))}) == 3


async def test_cri_is_not_asked_again_at_once_after_it_has_shown_no_headers(node):
    logins = node("[")

    assert await host_key(logins) == await host_key(logins, {"x-key": "a"})


async def test_a_file_that_containerd_may_not_have_read_gives_no_login(node, tmp_path):
    assert await node(f'imports = ["gone.toml"]\n{HUB}{PLAIN}').of("docker.io") == UNREADABLE_LOGIN
    running, restarted = node(HUB + PLAIN), node(HUB + PLAIN)
    await running.of("docker.io")

    os.utime(tmp_path / "config.toml", (2**32, 2**32))

    assert [await one.of("docker.io") for one in (running, restarted)] == [SECRET, UNREADABLE_LOGIN]


async def test_a_login_that_only_containerd_knows_of_is_not_taken_for_none(node):
    assert await node("", containerd={"deprecated": ["configs"]}).of("docker.io") == UNREADABLE_LOGIN


async def test_containerd_1_reports_its_login_and_headers_whatever_the_files_say(node):
    auth = {"username": "user", "password": "pässword", "auth": "", "identitytoken": ""}
    configs = {"registry-1.docker.io": {"auth": auth, "tls": None}, "other": {"auth": None}}

    async def login(**registry):
        status = {"registry": {"configPath": "", "auths": None, "headers": None} | registry}
        return await node("[", containerd={"release": "1.6.20", "status": status}).of("docker.io")

    assert await login(configs=configs) == SECRET
    from_file = await node(f'[{TABLE}.headers]\nX-Site = ["a"]').of("docker.io")
    assert (await login(headers={"X-Site": ["a"]})).host_key == from_file.host_key != ""


async def test_what_was_read_before_a_restart_does_not_count_after_it(node, tmp_path):
    before = ConfiguredContainerd(tmp_path, deprecated=["configs"]).start(f"version = 3\n{HUB}{PLAIN}")
    logins = node("", configuration=lambda: before)

    os.utime(tmp_path / "socket", (2**32, 2**32))

    assert await logins.of("docker.io") == UNREADABLE_LOGIN


async def test_a_new_login_counts_once_containerd_has_restarted(node, tmp_path):
    logins = node(HUB + 'username = "earlier"')
    assert await logins.of("docker.io") != SECRET

    node(HUB + PLAIN)
    for file in ("config.toml", "socket"):
        os.utime(tmp_path / file, (2**32, 2**32))

    assert await logins.of("docker.io") == SECRET


@pytest.mark.parametrize(
    ("situation", "login", "are_grants_shared"),
    [
        ({"containerd": {"status": None}}, NO_LOGIN, True),
        ({"configuration": None}, NO_LOGIN, True),
        ({"configuration": lambda: None}, UNREADABLE_LOGIN, False),
        ({"containerd": {"deprecated": ()}}, UNREADABLE_LOGIN, False),
        ({"port": 1}, UNREADABLE_LOGIN, False),
        ({"port": 1, "containerd": {"status": None}}, UNREADABLE_LOGIN, True),
    ],
    ids=["no CRI", "Docker", "CRI unknown", "other files", "hosts unknown", "no list of hosts"],
)
async def test_cris_login_counts_only_where_pulls_are_known_to_use_it(
    node, situation, login, are_grants_shared
):
    found = await node(HUB + PLAIN, **situation).of("docker.io")

    assert (found, found.host_key == "") == (login, are_grants_shared)


@pytest.mark.parametrize(
    ("was_refused", "pause", "expected"),
    [(False, 1, 3), (False, IDLE_TIMEOUT, 1), (True, REFUSAL_TTL - 1, 0), (True, REFUSAL_TTL, 1)],
)
async def test_a_login_is_tested_in_parallel_only_soon_after_a_test_without_a_refusal(
    autojump_clock, was_refused, pause, expected
):
    refusals, tests, verdicts = Refusals(), [], []

    async def ask(is_refused):
        async def test():
            tests.append(await trio.sleep(0.25))
            return is_refused

        verdicts.append(await refusals.is_refused("registry", "key", test, do_guests_fail=False))

    await ask(was_refused)
    await trio.sleep_until(pause)
    async with trio.open_nursery() as pods:
        for _ in range(3):
            pods.start_soon(ask, True)

    assert (len(tests) - 1, verdicts) == (expected, [was_refused, True, True, True])


async def test_pods_that_retry_together_cost_one_refusal_until_something_changes(autojump_clock):
    refusals, tests = Refusals(), []

    async def test():
        tests.append(await trio.sleep(0.3))
        return True

    async def count(*, do_guests_fail=False):
        async with trio.open_nursery() as pods:
            for _ in range(30):
                pods.start_soon(
                    lambda: refusals.is_refused("registry", "key", test, do_guests_fail=do_guests_fail)
                )
        await trio.sleep(300)
        return len(tests)

    assert [await count(), await count()] == [1, 1]
    refusals.accepted("registry", "key")
    assert [await count(), await count(do_guests_fail=True)] == [2, 3]
