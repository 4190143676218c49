from pathlib import Path

import pytest

from spegel_gossip.cli.run import run
from spegel_gossip.cli.settings import load_settings
from spegel_gossip.config import SETTINGS, default_of

# A non-default value for each setting.
EXAMPLES = {
    "node_name": "node-a",
    "advertise_address": "10.0.0.1",
    "registry_listen": "127.0.0.1:1",
    "host_address": "10.0.0.2",
    "registry_clients": "10.42.0.0/16",
    "peer_listen": "127.0.0.1:2",
    "status_listen": "127.0.0.1:3",
    "admin_socket": "/run/a.sock",
    "state_dir": "/state",
    "cluster_name": "other",
    "cluster_key_file": "/key",
    "seeds": "node-b:1",
    "seed_hints": "10.0.0.9",
    "seed_dns": "seeds.example",
    "discovery": "dns",
    "kubernetes_service": "mirror/peers",
    "zone": "a",
    "store": "layout",
    "containerd_address": "/run/c.sock",
    "containerd_namespace": "other",
    "containerd_root": "/c",
    "keep_layers_budget": "5GiB",
    "min_free_space": "10%",
    "min_copies": "2",
    "min_copies_matches": "^ghcr",
    "warm_updates_matches": "^ghcr",
    "warm": "^ghcr",
    "warm_on": "pool=gpu:^ghcr",
    "spare_budget": "1GiB",
    "startup_taint": "example.com/starting",
    "startup_taint_timeout": "5m",
    "spare_delay": "1m",
    "spare_ttl": "1d",
    "layout_root": "/layout",
    "mirror_registries": "https://ghcr.io",
    "default_registry": "ghcr.io",
    "registry_filters": "^ghcr",
    "resolve_policies": "^ghcr=registry",
    "tag_policies": "latest$=never",
    "pod_images": "ghcr.io/team/",
    "pod_clients": "10.244.0.0/16",
    "pod_listen": "127.0.0.1:5",
    "max_uploads": "7",
    "max_partial_uploads": "5",
    "upload_limit": "100MiB",
    "drop_cache_above": "1GiB",
    "peer_tls_cert": "/tls/cert",
    "peer_tls_key": "/tls/key",
    "peer_tls_ca": "/tls/ca",
    "hosts_dir": "/hosts",
    "mirror_address": "127.0.0.1:4",
    "log_level": "debug",
    "log_format": "console",
}


def test_run_has_exactly_the_setting_flags_and_config() -> None:
    flags = {option for parameter in run.params for option in (*parameter.opts, *parameter.secondary_opts)}
    expected = {f"--{setting.flag}" for setting in SETTINGS.values()} | {"--config"}
    negative = {f"--no-{setting.flag}" for setting in SETTINGS.values() if setting.has_negative}

    assert flags == expected | negative


def test_no_flag_carries_a_default_of_its_own() -> None:
    given_nothing = run.make_context("run", []).params

    assert set(given_nothing.values()) <= {None, ()}


@pytest.mark.parametrize("name", sorted(EXAMPLES))
def test_a_flag_a_variable_and_a_key_mean_the_same(name: str, tmp_path: Path) -> None:
    setting, text = SETTINGS[name], EXAMPLES[name]
    file = tmp_path / "node.toml"
    file.write_text(f"{setting.flag} = ['{text}']\n" if setting.is_many else f"{setting.flag} = '{text}'\n")

    by_flag = load_settings({name: (text,) if setting.is_many else text}, {})[name]
    by_variable = load_settings({name: None}, {setting.envvar: text})[name]
    by_key = load_settings({name: None, "config": str(file)}, {})[name]

    assert by_flag == by_variable == by_key
    assert by_flag != default_of(name)


@pytest.mark.parametrize("name", sorted(set(SETTINGS) - set(EXAMPLES)))
def test_a_boolean_flag_variable_and_key_are_equivalent(name: str, tmp_path: Path) -> None:
    setting = SETTINGS[name]
    file = tmp_path / "node.toml"
    file.write_text(f"{setting.flag} = true\n")

    assert setting.is_switch, f"{name} takes a value: give it one in EXAMPLES"
    assert (
        load_settings({name: True}, {})
        == load_settings({name: None}, {setting.envvar: "true"})
        == {name: True}
    )
    assert load_settings({name: None, "config": str(file)}, {}) == {name: True}
