from pathlib import Path

import pytest

from spegel_gossip.pullpath.hosts.link import LinkError, create_link, remove_links

CERTS = Path("/etc/containerd/certs.d")
LIST = f"{CERTS}:/etc/docker/certs.d"


@pytest.fixture
def certs(tmp_path):
    directory = tmp_path / "etc/containerd/certs.d"
    directory.mkdir(parents=True)
    return directory


@pytest.mark.parametrize("config_path", [LIST, f"{LIST}/", f"{CERTS}/:/b/", f"{LIST}:/opt/more"])
def test_the_list_leads_to_its_first_directory_until_the_link_is_removed(tmp_path, certs, config_path):
    before = sorted(tmp_path.rglob("*"))

    assert create_link(config_path, tmp_path)
    assert not create_link(config_path, tmp_path)
    assert certs.samefile(f"{tmp_path}{config_path}")

    assert len(remove_links(CERTS, tmp_path)) == 1
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("file", ["docker.io/hosts.toml", "_default/hosts.toml", "r.example:5000/ca.crt"])
def test_dormant_configuration_is_not_activated(tmp_path, certs, file):
    (certs / file).parent.mkdir()
    (certs / file).write_text("# theirs\n")

    with pytest.raises(LinkError, match=file.partition("/")[0]):
        create_link(LIST, tmp_path)

    assert list(certs.parent.iterdir()) == [certs]


def test_a_link_made_by_the_operator_is_neither_replaced_nor_removed(tmp_path, certs):
    theirs = Path(f"{tmp_path}{LIST}")
    theirs.parent.mkdir(parents=True)
    theirs.symlink_to("/opt/theirs")

    with pytest.raises(LinkError):
        create_link(LIST, tmp_path)

    assert remove_links(CERTS, tmp_path) == []
    assert theirs.readlink() == Path("/opt/theirs")
