"""The model of containerd's state: content files, labels, image records, leases and snapshots."""

# ruff: noqa: PTH102, PTH103, PTH104, PTH106, PTH108, PTH123 - pathlib is slow

import hashlib
import os
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from lab.containerd import has_destination_policy
from simulation.registry import diff_id_of, digest_of
from spegel_gossip.stores.containerd.config import CONTENT_PLUGIN

NAMESPACE = "k8s.io"
GC_CONTENT = "containerd.io/gc.ref.content."
GC_SNAPSHOT = "containerd.io/gc.ref.snapshot.overlayfs"


@dataclass
class Record:
    """A blob, an image or a snapshot."""

    at: float
    size: int = 0
    labels: dict = field(default_factory=dict)
    target: dict | None = None
    parent: str = ""


class Naming(NamedTuple):
    """An image record that was stored. For a mirror's copy, `name` and `digest` are those in its label."""

    at: float
    record: str
    name: str
    digest: str
    is_by_mirror: bool = False


class DigestMismatchError(Exception):
    pass


class Containerd:
    """Without a `root` it writes no files, which only a mirror would read."""

    def __init__(self, version, catalog, wall_clock, root=None, *, discards_layers=False):
        self.version, self.catalog, self.wall_clock = version, catalog, wall_clock
        self.release = release_of(version)
        self.has_destination_policy = has_destination_policy(version)
        self.discards_layers = discards_layers
        self.directory = root and f"{root}/{CONTENT_PLUGIN}"
        self.snapshot_directory = root and f"{root}/io.containerd.snapshotter.v1.overlayfs"
        self.blobs, self.images, self.snapshots, self.ingests = {}, {}, {}, {}
        self.leases = {}
        """For each lease, the digests, snapshots and ingests that it protects."""
        self.namings = []
        self.prepared = []
        """The key of each snapshot that a mirror has begun. Its position is the name of its directory."""
        self.unflushed = set()
        """The snapshots that a mirror has unpacked, and that a power cut would damage."""
        self.unsafe_commits = []
        """The layers that got their chain ID in that state."""
        self.is_full = False
        self.subscribers = []
        self.is_running = True
        self.hangs = Counter()
        """The number of faults that have stopped the "containerd", and its "disk"."""
        self._frozen_for = self._checked_at = 0
        self.changed = trio.lowlevel.ParkingLot()
        """Woken by each event, and when containerd stops or thaws."""
        if root:
            os.makedirs(f"{self.directory}/ingest")
            os.makedirs(f"{self.directory}/blobs/sha256")
            os.makedirs(f"{self.snapshot_directory}/snapshots")

    @property
    def is_frozen(self):
        return self.hangs["containerd"] > 0

    @contextmanager
    def hanging(self, part):
        self.running_time()
        self.hangs[part] += 1
        try:
            yield
        finally:
            self.running_time()
            self.hangs[part] -= 1
            self.changed.unpark_all()

    def running_time(self):
        """Return the time on a clock that stands still while containerd is frozen."""
        now = trio.current_time()
        self._frozen_for, self._checked_at = self._frozen_for + self.is_frozen * (now - self._checked_at), now
        return now - self._frozen_for

    async def use_cpu(self, seconds):
        done_at = self.running_time() + seconds
        while (left := done_at - self.running_time()) > 1e-6:
            await self.wait_until_thawed()
            await trio.sleep(left)

    async def wait_until_thawed(self, part="containerd"):
        while self.hangs[part]:
            await self.changed.park()

    def path(self, digest):
        return f"{self.directory}/blobs/{digest.replace(':', '/')}"

    def publish(self, topic, subject):
        for queue in self.subscribers:
            queue.append((topic, subject))
        self.changed.unpark_all()

    def open_ingest(self, ref, digest, size, lease):
        self.leases[lease].add(ref)
        ingest = self.ingests.get(ref) or Ingest(self, ref, digest, size)
        ingest.open()
        return ingest

    def put_image(self, name, target, labels=None):
        topic = "/images/update" if name in self.images else "/images/create"
        self.images[name] = Record(self.wall_clock(), labels=labels or {}, target=target)
        self.publish(topic, name)

    def delete_image(self, name):
        del self.images[name]
        self.publish("/images/delete", name)
        self.collect_garbage()

    def remove(self, name):
        """Remove an image under all of its names, as CRI does."""
        if (image := self.images.get(name)) is not None:
            for alias in [key for key, one in self.images.items() if one.target == image.target]:
                self.delete_image(alias)

    def delete_lease(self, lease):
        if self.leases.pop(lease, None) is not None:
            self.collect_garbage()

    def label_manifest(self, built):
        if built.index:
            self.blobs[built.index["digest"]].labels[f"{GC_CONTENT}m.0"] = built.manifest["digest"]
        labels = self.blobs[built.manifest["digest"]].labels
        labels[f"{GC_CONTENT}config"] = built.config["digest"]
        if not self.discards_layers:
            labels |= {f"{GC_CONTENT}l.{at}": layer["digest"] for at, layer in enumerate(built.layers)}

    def label_source(self, digest, name):
        host, _, repository = name.rpartition(":")[0].partition("/")
        labels, key = self.blobs[digest].labels, f"containerd.io/distribution.source.{host}"
        labels[key] = ",".join(sorted({*labels.get(key, repository).split(","), repository}))

    def name_image(self, name, built):
        """Record an unpacked image under the three names that CRI gives it."""
        self.blobs[built.config["digest"]].labels[GC_SNAPSHOT] = chain_of(built.layers)[-1]
        for alias in (name, built.config["digest"], f"{name.rpartition(':')[0]}@{built.root['digest']}"):
            self.put_image(alias, built.root)
            self.namings.append(Naming(trio.current_time(), alias, alias, built.root["digest"]))

    def load(self, name, built, *, is_import):
        """Store a whole image at once, as an import or as an earlier pull."""
        self.leases["load"] = set()
        for part in built.parts:
            if (digest := part["digest"]) not in self.blobs:
                ingest = self.open_ingest(f"load-{digest}", digest, part["size"], "load")
                ingest.write([self.catalog.blobs[digest]])
                ingest.commit("load")
            if not is_import:
                self.label_source(digest, name)
        chain = chain_of(built.layers)
        for parent, key, layer in zip(["", *chain], chain, built.layers, strict=False):
            self.snapshots[key] = Record(self.wall_clock(), layer["size"], parent=parent)
        self.label_manifest(built)
        self.name_image(name, built)
        if is_import:
            self.images[name].target = built.root | {"annotations": {"io.containerd.image.name": name}}
        self.delete_lease("load")

    def complete_image(self, name):
        """Return the digest of an image if all of its layers are stored."""
        if (image := self.images.get(name)) is not None:
            layers = self.catalog.parse(image.target).layers
            if all(layer["digest"] in self.blobs for layer in layers):
                return image.target["digest"]
        return None

    def contents(self):
        """Return the digests and chain IDs that each kind of object holds. Pulls' leases are left out."""
        leases = {name: keys for name, keys in self.leases.items() if not name.startswith("pull-")}
        return {
            "blob": set(self.blobs),
            "ingest": {one.digest for one in self.ingests.values()},
            "snapshot": {key.rpartition(" ")[2] for key in self.snapshots},
            "lease": {key.rpartition(" ")[2] for keys in leases.values() for key in keys},
            "record": {one.digest for one in self.namings if one.record in self.images},
        }

    def corrupt(self, digest):
        if self.directory and digest in self.blobs:
            with open(self.path(digest), "r+b") as file:
                file.seek(self.blobs[digest].size // 2)
                file.write(b"flipped")

    def collect_garbage(self):
        pending = [key for keys in self.leases.values() for key in keys]
        for image in self.images.values():
            pending += [image.target["digest"], *_references(image)]
        used = set()
        while pending:
            if (key := pending.pop()) not in used:
                used.add(key)
                for record in filter(None, (self.blobs.get(key), self.snapshots.get(key))):
                    pending += [record.parent, *_references(record)]
        self.snapshots = {key: one for key, one in self.snapshots.items() if key in used}
        for ingest in [one for ref, one in self.ingests.items() if ref not in used]:
            ingest.abort()
        for digest in [digest for digest in self.blobs if digest not in used]:
            del self.blobs[digest]
            if self.directory:
                os.unlink(self.path(digest))


class Ingest:
    def __init__(self, containerd, ref, digest, total):
        self._containerd, self.ref, self.digest, self.total = containerd, ref, digest, total
        self._directory = (
            containerd.directory and f"{containerd.directory}/ingest/{digest_of(ref.encode())[7:]}"
        )
        self._file = None
        # Comparing is much cheaper than hashing, which only the blobs that a mirror makes up need.
        self._original, self._hash = containerd.catalog.blobs.get(digest), hashlib.sha256()
        self._is_intact = True
        self.offset = 0
        containerd.ingests[ref] = self
        if self._directory:
            os.mkdir(self._directory)
            for name, text in (("ref", f"{NAMESPACE}/1/{ref}"), ("total", str(total))):
                with open(f"{self._directory}/{name}", "wb", buffering=0) as file:
                    file.write(text.encode())

    def open(self):
        if self._directory and self._file is None:
            self._file = os.open(f"{self._directory}/data", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def write(self, chunks):
        for chunk in chunks:
            if self._original is None:
                self._hash.update(chunk)
            else:
                self._is_intact &= self._original.startswith(chunk, self.offset)
            self.offset += len(chunk)
        if self._file is not None:
            for at in range(0, len(chunks), 1024):  # IOV_MAX
                os.writev(self._file, chunks[at : at + 1024])
            os.utime(self._file, (self._containerd.wall_clock(),) * 2)

    def close(self):
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def commit(self, lease):
        containerd = self._containerd
        self.close()
        if self._original is None:
            self._is_intact = self.digest == f"sha256:{self._hash.hexdigest()}"
        if not self._is_intact or self.offset != self.total or self.ref not in containerd.ingests:
            raise DigestMismatchError("unexpected commit digest")
        if self.digest not in containerd.blobs:
            if self._directory:
                os.rename(f"{self._directory}/data", containerd.path(self.digest))
            containerd.blobs[self.digest] = Record(containerd.wall_clock(), self.total)
        containerd.leases[lease].add(self.digest)
        self.abort()
        if containerd.release >= (2, 1):
            containerd.publish("/content/create", {"digest": self.digest, "size": self.total})

    def abort(self):
        self.close()
        if self._containerd.ingests.pop(self.ref, None) and self._directory:
            for name in ("data", "ref", "total"):
                with suppress(FileNotFoundError):
                    os.unlink(f"{self._directory}/{name}")
            os.rmdir(self._directory)


def release_of(version):
    return tuple(map(int, version.split(".")[:2]))


def chain_of(layers):
    chain = []
    for layer in layers:
        diff_id = diff_id_of(layer["digest"])
        chain.append(digest_of(f"{chain[-1]} {diff_id}".encode()) if chain else diff_id)
    return chain


def _references(record):
    return [value for key, value in record.labels.items() if key.startswith("containerd.io/gc.ref.")]
