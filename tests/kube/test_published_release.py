"""The publisher's whole job on a copy, and then that copy's manual, followed by a user without a clone."""

import json
import re
import sys
import zipfile

import pytest
import yaml

from kube import gitops
from kube.documents import code_block, command, release_block
from kube.publisher import ACCOUNT, PORT, TAG, URL, Publisher
from kube.release import NAME, NAMESPACE, Release
from kubelab.archives import program_image
from kubelab.gitops import publish_pulled_chart, running_argo_cd, running_flux
from kubelab.programs import program
from lab.images import MIB
from lab.process import CommandError, Process, run, wait_until
from lab.registry import HOST
from spegel_gossip.version import __version__

CLUSTER = gitops.CLUSTER
pytestmark = [pytest.mark.matrix, pytest.mark.only_on("kubeadm"), pytest.mark.timeout(2400)]

IMAGE = f"{HOST}/{ACCOUNT.lower()}/spegel-gossip:{__version__}"
CHART = f"oci://{HOST}/{ACCOUNT.lower()}/charts/spegel-gossip --version {__version__}"
HELM, UPGRADE, UNINSTALL = "docs/install/helm.md", "docs/tasks/upgrade.md", "docs/tasks/uninstall.md"


@pytest.fixture(scope="module")
def published(cluster, tmp_path_factory):
    cluster.registry.start()
    publisher = Publisher(cluster, tmp_path_factory.mktemp("publisher"))
    # The publisher types other capitals than the account has.
    publisher.checkout.prepare(f"{URL.lower()}.git", "--registry", HOST)
    publisher.push_tag()
    (publisher.site / ACCOUNT.lower()).symlink_to(ACCOUNT)  # GitHub ignores capitals in a URL
    (repository,) = (publisher.site / ACCOUNT).iterdir()
    repository.with_name(repository.name.lower()).symlink_to(repository.name)
    server = Process(publisher.server_argv(), log=cluster.directory / "downloads.log")
    try:
        wait_until(
            lambda: bool(cluster.workstation.run("ss", "-Hltn", "sport", "=", f":{PORT}")),
            what="the file server to listen",
            logs=[server.log],
        )
        yield publisher
    finally:
        server.kill()


@pytest.fixture(scope="module")
def wheels(tmp_path_factory):
    """What pipx and the plugin need from a package index, which the lab cannot reach."""
    directory = tmp_path_factory.mktemp("wheels")
    packages = ("click", "pip", "setuptools", "wheel")
    run(sys.executable, "-m", "pip", "download", f"--dest={directory}", *packages, timeout=300)
    return directory


class User:
    """Works in an empty directory, with a new home that has no registry login."""

    def __init__(self, cluster, published, wheels, home):
        self._cluster, self._pages = cluster, published.checkout.path
        (home / "empty").mkdir()
        path = f"{home}/.local/bin:{published.programs}:{program('pipx').parent}"
        self._start = (
            f"cd {home}/empty; export HOME={home} PATH=$PATH:{path} PIP_NO_INDEX=1 PIP_FIND_LINKS={wheels}\n"
        )

    def type(self, text):
        return self._cluster.shell(f"{self._start}bash -o pipefail <<'PASTED'\n{text}\nPASTED")

    def block(self, page, containing):
        return release_block(self._pages / page, containing)

    def paste(self, page, containing):
        return self.type(self.block(page, containing))


@pytest.fixture
def user(cluster, published, wheels, tmp_path):
    return User(cluster, published, wheels, tmp_path)


@pytest.fixture
def release(cluster):
    """A cluster without the mirror, which the test must leave as it was."""
    # The tests of Argo CD leave a key that was made by hand, which Helm refuses to take over.
    cluster.kubectl("delete", "namespace", NAMESPACE, "--ignore-not-found")
    release = Release(cluster, IMAGE)
    release.remember_hosts()
    yield release
    release.wait_gone()
    assert release.changed_nodes() == []


def running_images(release):
    release.wait_ready(2)
    return {one["image"] for pod in release.pods().values() for one in pod["spec"]["containers"]}


def test_the_readmes_block_installs_a_mirror_that_shares_an_image(cluster, user, release):
    assert "2 of 2 members checked" in user.paste("README.md", "helm install")
    assert running_images(release) == {IMAGE}

    first, second = cluster.nodes
    image = program_image(program("pause"), layers={840: 4 * MIB})
    reference = cluster.push(image, "shop/published", "v1")
    first.pull(reference)
    release.wait_holder(second, reference, first.name)
    cluster.registry.forget()
    second.pull(reference)
    assert cluster.registry.blob_bytes(image) == 0
    assert re.search(r"shop/published:v1 .* 2\b", user.type("kubectl spegel-gossip images shop/published"))

    assert "2 nodes are cleaned" in user.type(code_block(UNINSTALL, "helm uninstall"))


def test_an_install_from_source_moves_to_the_release_and_back(cluster, user, release):
    def values():
        return json.loads(cluster.helm("get", "values", NAME, "-n", NAMESPACE, "--output=json"))

    def revision():
        return str(json.loads(cluster.helm("status", NAME, "-n", NAMESPACE, "--output=json"))["version"])

    cluster.shell(f"{command('README.md', 'scripts/install')} --set-string podLabels.team=007")
    loaded = ("--reuse-values", "--set=image.pullPolicy=Never")
    cluster.helm("upgrade", NAME, "deploy/chart", "-n", NAMESPACE, *loaded)
    release.wait_upgraded()
    key, own_values, own_images, from_source = release.key(), values(), running_images(release), revision()

    user.paste(UPGRADE, "image.digest=")
    assert running_images(release) == {IMAGE} != own_images
    assert values()["image"]["pullPolicy"] == "IfNotPresent"
    assert (release.key(), values() | {"image": None}) == (key, own_values | {"image": None})
    user.paste(UPGRADE, "pipx install")
    assert "2 of 2 members checked" in user.type("kubectl spegel-gossip doctor")
    from_release = revision()

    user.type(code_block(UPGRADE, "helm rollback").replace("REVISION", from_source))
    assert running_images(release) == own_images
    rollback = user.block(UPGRADE, "--reset-values")
    user.type(rollback.replace("REVISION", from_release).replace("OLD_VERSION", __version__))
    assert (running_images(release), release.key()) == ({IMAGE}, key)

    user.type(code_block(UNINSTALL, "helm uninstall"))


@pytest.mark.parametrize("containing", ["manifest-kubeadm.yaml", "helm template"])
def test_plain_manifests_install_and_uninstall(user, release, containing):
    user.type(code_block(HELM, "create secret"))
    user.paste(HELM, containing)
    assert running_images(release) == {IMAGE}

    assert "2 nodes are cleaned" in user.paste(UNINSTALL, "delete daemonset")
    user.paste(UNINSTALL, "kubectl delete")


def example(published, name):
    return list(yaml.safe_load_all(published.checkout.read(f"deploy/gitops/{name}")))


def assert_runs_until_deleted(managed):
    managed.wait(lambda: len(managed.release.pods()) == 2, "the mirror's pods")
    assert running_images(managed.release) == {IMAGE}
    assert managed.linked_nodes() == ["n1", "n2"]
    assert "2 nodes are cleaned" in managed.delete()
    managed.assert_clean()


def test_flux_installs_the_example(cluster, published):
    with running_flux(cluster) as log:
        flux = gitops.Managed(cluster, "helmrelease", "flux-system", log)
        cluster.apply(*example(published, "flux-release.yaml"))
        publish_pulled_chart(cluster, NAME)

        assert_runs_until_deleted(flux)


def test_argo_cd_installs_the_example(cluster, published, user):
    with running_argo_cd(cluster) as log:
        argo = gitops.Managed(cluster, "application", "argocd", log)
        user.type(code_block(HELM, "create secret"))
        cluster.apply(*example(published, "argocd-release.yaml"))

        assert_runs_until_deleted(argo)


def test_the_manuals_commands_verify_only_this_repositorys_signatures(user):
    verify = user.block("docs/install/image.md", "cosign verify")

    user.type(verify)

    with pytest.raises(CommandError, match="identit"):
        user.type(verify.replace("mirror)", "other)"))


def test_the_image_has_both_architectures_and_can_be_copied(cluster, user, published):
    cluster.shell(user.block("docs/installation.md", "skopeo copy"))

    index = json.loads(user.type(f"skopeo inspect --raw docker://{HOST}/{NAME}:{__version__}"))
    assert {one["platform"]["architecture"]: one["digest"] for one in index["manifests"]} == {
        name: published.checkout.read(f"dist/digest-{name}") for name in ("amd64", "arm64")
    }


def test_each_download_that_a_page_names_exists_and_each_values_file_renders(user, published):
    pages = [published.checkout.path / "README.md", *published.checkout.path.glob("docs/**/*.md")]
    urls = set(re.findall(rf"\S+/releases/download/{TAG}/[\w.-]+", "".join(one.read_text() for one in pages)))

    assert {url.rpartition("/")[2] for url in urls} <= {one.name for one in published.downloads.iterdir()}
    values = [url for url in urls if "/values-" in url]
    assert len(values) > 10
    for url in values:
        assert IMAGE in user.type(
            f"helm template {CHART} --values {url} --set cluster.key.existingSecret=key"
        )


def test_the_release_describes_itself(user, published):
    sources = f"{URL}/blob/{TAG}/docs/".lower()
    texts = {"release": published.text}
    texts |= {part: user.type(f"helm show {part} {CHART}") for part in ("values", "readme")}
    for name in ("spegel_gossip", "kubectl_spegel_gossip"):
        with zipfile.ZipFile(published.downloads / f"{name}-{__version__}-py3-none-any.whl") as wheel:
            texts[name] = "".join(wheel.read(one).decode() for one in wheel.namelist() if one.endswith(".py"))
            metadata = wheel.read(f"{name}-{__version__}.dist-info/METADATA").decode()
            licence = wheel.read(f"{name}-{__version__}.dist-info/licenses/LICENSE").decode()
        assert metadata.partition("\n\n")[2].startswith("# ")
        assert licence == published.checkout.read("LICENSE")

    assert [name for name, text in texts.items() if sources.rstrip("/") not in text.lower()] == []
    assert "no image yet" not in texts["values"]
