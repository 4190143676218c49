"""An in-memory `Repositories`."""

from spegel_gossip.interfaces.keys import RepositoryBlob


class MemoryRepositories:
    def __init__(self):
        self.proofs = set()
        """Pairs of a repository and a digest."""

        self.expected = []
        self.checked = []
        """What the manifests of each recorded copy list."""

    def key_of(self, repository, digest):
        return RepositoryBlob(repository, digest)

    def has_provenance(self, repository, digest):
        return (repository, digest) in self.proofs

    def expect(self, repository, digest, *, is_manifest, is_keyless=False):
        self.expected.append((repository, digest, is_manifest))

    def received(self, repository, digest):
        self.proofs.add((repository, digest))

    async def check_copy(self, _image, listed):
        self.checked.append(set(listed))
