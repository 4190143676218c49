"""BuildKit, dockerd, buildah and skopeo in a namespace that stands for a pod."""

import itertools
import json
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from e2e.clients.programs import succeeds
from lab import buildkit, images
from lab.absent import not_run
from lab.containerd import TOOLS
from lab.process import Process, run, wait_until
from lab.warming import ROOMY
from spegel_gossip.stores.containerd.config import ContainerdConfig
from spegel_gossip.stores.containerd.copies.records import CopyKind
from spegel_gossip.stores.containerd.service import ContainerdService

POD_PORT = 21504
SEEDS = itertools.count(19_000)
MB = 1_000_000


def base_image(*layer_sizes, architecture="amd64"):
    return images.image(
        next(SEEDS), layer_sizes or (2_000, 2_000), architecture=architecture, compressed=True
    )


def size_of(image):
    return sum(blob.size for blob in image.blobs)


def bases(node):
    """Return the root digests of a node's bases."""
    with closing(ContainerdService(ContainerdConfig(address=node.containerd.socket))) as service:
        records = [one for one in service.images() if CopyKind.of(one.name) is CopyKind.BASE]
    return {str(one.target.digest) for one in records}


def wait_stored(node, image):
    wait_until(lambda: image.root.digest in bases(node), what="the base to be stored", logs=[node.log])


class Pod:
    """The lab's outsider. Each client starts with an empty store, and falls back to the registry."""

    def __init__(self, lab):
        self.lab, self.registry, self.namespace = lab, lab.registry, lab.outsider
        lab.registry.introduce_to(self.namespace)
        for node in lab.nodes:
            node.namespace.run("iptables", "-A", "INPUT", "-p", "tcp", f"--dport={POD_PORT}", "-j", "ACCEPT")

    def start_mirrors(self, *arguments, nodes=None):
        own = (r"--pod-image=docker\.io/(library|public|team)/", f"--pod-client={self.namespace.address}")
        self.lab.start_nodes(*own, f"--pod-listen=0.0.0.0:{POD_PORT}", ROOMY, *arguments, nodes=nodes)
        # A ring follows the members up to a second later, and each ring has its own owner of a claim.
        wait_until(
            lambda: len({node.admin("/ring")["epoch"] for node in nodes or self.lab.nodes}) == 1,
            what="the nodes to agree on the ring",
        )

    def push(self, image, repository=None, tag="1"):
        repository = repository or f"library/base{next(SEEDS)}"
        self.registry.push(image, repository, tag)
        return f"docker.io/{repository}:{tag}"

    def get(self, node, name, part=None, *, kind="blobs", namespace=None):
        """Request an image's tag, or one of its parts, and return the status and the body."""
        repository, _, tag = name.rpartition(":")
        path = f"manifests/{tag}" if part is None else f"{kind}/{part.digest}"
        return (namespace or self.namespace).get(node.address, POD_PORT, f"/v2/{repository}/{path}")

    def own_requests(self):
        """Return the requests with which a client has bypassed the mirror."""
        return self.registry.requests(client=self.namespace.address)

    def counted_pulls(self, image):
        manifests = {one.digest for one in image.manifests if one.media_type == images.MANIFEST}
        sent = (one for one in self.registry.requests() if one.method == "GET" and one.status == 200)
        return sum(one.is_manifest and one.path.rpartition("/")[2] in manifests for one in sent)

    def buildkit(self, node, name, *options):
        settings = buildkit.mirror_settings(f"{node.address}:{POD_PORT}") if node else ""
        return buildkit.build(self.namespace, name, *options, settings=settings, timeout=120)

    def skopeo(self, node, name, *options):
        """Copy an image's layers in parallel, and return its ID."""
        with self._job(node) as job:
            program = ("skopeo", f"--registries-conf={job}/registries.conf", "--insecure-policy", *options)
            self.namespace.run(*program, "copy", f"docker://{name}", f"oci:{job}/image", timeout=120)
            (entry,) = json.loads((job / "image/index.json").read_text())["manifests"]
            manifest = job / "image/blobs" / entry["digest"].replace(":", "/")
            return json.loads(manifest.read_text())["config"]["digest"]

    def buildah(self, node, name):
        """Pull an image, and return its ID."""
        with self._job(node) as job:
            places = (f"--root={job}/root", f"--runroot={job}/run", "--storage-driver=vfs")
            program = ("buildah", *places, f"--registries-conf={job}/registries.conf")
            return f"sha256:{self.namespace.run(*program, 'pull', '--quiet', name, timeout=120).split()[-1]}"

    def dockerd(self, node, name):
        """Pull an image into dockerd's classic store."""
        programs, mirror = TOOLS / "docker", f"{node.address}:{POD_PORT}"
        if not (programs / "dockerd").exists():
            not_run(f"there is no {programs}: scripts/make docker installs it")
        with self._job(node) as job:
            host = f"--host=unix://{job}/docker.sock"
            flags = [host, f"--data-root={job}/data", f"--pidfile={job}/pid", "--storage-driver=vfs"]
            flags += ["--bridge=none", "--iptables=false", "--ip6tables=false", "--ip-forward=false"]
            flags += [f"--registry-mirror=http://{mirror}", f"--insecure-registry={mirror}"]
            mounts = "".join(f"mount --bind {new} {old}; " for old, new in self.namespace.files.items())
            script = f'{mounts}mount -t tmpfs none /run; unset SSL_CERT_FILE; PATH={programs}:$PATH exec "$@"'
            # `ip netns exec` would remount /sys without the cgroups that dockerd requires.
            argv = ["nsenter", f"--net=/run/netns/{self.namespace.name}", "unshare", "--mount", "sh", "-ec"]
            daemon = Process([*argv, script, "sh", "dockerd", *flags], log=job / "dockerd.log")
            docker = (str(programs / "docker"), host, f"--config={job}")
            try:
                wait_until(
                    lambda: succeeds(run, *docker, "version"),
                    what="dockerd",
                    logs=[daemon.log],
                    still_possible=daemon.is_running,
                )
                run(*docker, "pull", name, timeout=120)
            finally:
                daemon.stop()

    @contextmanager
    def in_background(self, client, *arguments):
        """Yield the future of a client's pull. The end of the block raises its error."""
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(client, *arguments)
            yield future
            future.result()

    @contextmanager
    def slow_registry(self, megabits):
        self.registry.namespace.limit_bandwidth(megabits)
        try:
            yield
        finally:
            self.registry.namespace.lift_bandwidth_limit()

    @contextmanager
    def _job(self, node):
        job = Path(tempfile.mkdtemp(dir=self.lab.directory))
        (job / "registries.conf").write_text(
            '[[registry]]\nlocation = "docker.io"\n'
            f'[[registry.mirror]]\nlocation = "{node.address}:{POD_PORT}/docker.io"\ninsecure = true\n'
        )
        try:
            yield job
        finally:
            shutil.rmtree(job, ignore_errors=True)
