"""Probes and redirects keep containerd's destination policy."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
import trio

from spegel_gossip.oci.endpoint import RegistryEndpoint
from spegel_gossip.probes.dial import RuntimeView
from spegel_gossip.probes.screen import Screen, ScreenedError
from spegel_gossip.pullpath.redirect_policy import RedirectPolicy

PUBLIC, PRIVATE = "11.0.0.1", "10.0.0.1"


def admitted(registry, *addresses):
    """Return the addresses of a token service that a probe may use, after the registry has accepted it."""
    screen = Screen("https://registry.test/v2")
    assert screen.admit("registry.test", [registry, "127.0.0.1"]) == [registry, "127.0.0.1"]
    screen.connected("registry.test", registry)
    with suppress(ScreenedError):
        return screen.admit("token.test", addresses)
    return []


@pytest.mark.parametrize(
    "address",
    [
        *("127.0.0.1", "0.0.0.0", "::1", "::ffff:127.0.0.1", "64:ff9b::7f00:1", "2002:7f00:1::"),  # noqa: S104
        *(PRIVATE, "fd00::1", "100.64.0.1", "169.254.1.1", "fe80::1%eth0", "168.63.129.16", "224.0.0.1"),
    ],
)
def test_a_public_registry_leads_only_to_public_addresses(address):
    assert admitted(PUBLIC, address, "11.0.0.2") == ["11.0.0.2"]


def test_a_private_registry_also_leads_to_private_addresses():
    others = "127.0.0.1", "100.64.0.1", "fd00:ec2::254"

    assert admitted(PRIVATE, *others, "192.168.0.1", "fd00::1", PUBLIC) == ["192.168.0.1", "fd00::1", PUBLIC]


def test_the_registrys_name_keeps_the_class_of_its_first_address():
    screen = Screen("https://registry.test/v2")
    screen.connected("registry.test", PUBLIC)

    with pytest.raises(ScreenedError):
        screen.admit("registry.test", ["127.0.0.1"])


@pytest.mark.parametrize("is_proxied", [False, True])
def test_only_a_registry_in_clear_leads_to_plain_http(is_proxied):
    Screen("http://registry.test/v2").begin("http://token.test/", is_proxied=is_proxied)

    with pytest.raises(ScreenedError):
        Screen("https://registry.test/v2").begin("http://token.test/", is_proxied=is_proxied)


@pytest.mark.parametrize(
    ("url", "environment", "is_entry_in_clear", "is_allowed"),
    [
        (f"https://{PUBLIC}", {}, False, True),
        (f"https://{PUBLIC}", {}, True, False),
        (f"http://{PUBLIC}", {}, False, False),
        (f"https://{PRIVATE}", {}, False, False),
        (f"https://{PRIVATE}", {"HTTPS_PROXY": "http://proxy.test"}, False, True),
    ],
)
def test_a_redirect_needs_tls_and_a_public_address_or_a_proxy(
    url, environment, is_entry_in_clear, is_allowed
):
    hosts, target = SimpleNamespace(mirror_is_in_clear=is_entry_in_clear), RegistryEndpoint(f"{url}/v2")

    assert (
        trio.run(RedirectPolicy().allows, hosts, target, lambda: RuntimeView([], environment)) is is_allowed
    )
