"""Publishes a copy of the checkout as the release workflow does, to the lab's registry and a file server."""

import datetime
import shlex
import shutil
import sys
from pathlib import Path

import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_public_key

from kubelab.cluster import KubeCluster
from kubelab.programs import program
from lab.checkout import Checkout
from lab.process import run
from lab.registry import HOST, PASSWORD, USER
from spegel_gossip.version import __version__

PORT = 8091
"""The file server's port, on the loopback interface of the cluster's workstation."""

SERVER, ACCOUNT, REPOSITORY = f"http://127.0.0.1:{PORT}", "Example-Shop", "Image.Mirror"
URL = f"{SERVER}/{ACCOUNT}/{REPOSITORY}"
TAG = f"v{__version__}"

_STEP_TIMEOUT = 1200.0
_ISSUER = (x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.1"), b"https://token.actions.githubusercontent.com")
_COSIGN = """#!/bin/sh
command=$1
shift
export COSIGN_PASSWORD=
case $command in
sign | attest | sign-blob)
    set -- --key {keys}/cosign.key --certificate {keys}/signer.crt --certificate-chain {keys}/root.crt \\
        --tlog-upload=false --use-signing-config=false "$@" ;;
verify*) set -- --trusted-root {keys}/trusted.json --insecure-ignore-tlog --insecure-ignore-sct "$@" ;;
esac
exec {cosign} "$command" "$@"
"""


class Publisher:
    def __init__(self, cluster: KubeCluster, directory: Path) -> None:
        self._cluster, self._directory = cluster, directory
        self.checkout = Checkout(directory / "checkout")
        self.site = directory / "site"
        self.downloads = self.site / ACCOUNT / REPOSITORY / "releases/download" / TAG
        self.programs = directory / "bin"
        self.text = ""
        self._exported = directory / "github-env"
        self._exported.touch()
        self._install_cosign()

    def push_tag(self) -> None:
        """Run the workflow's named steps. The others only prepare GitHub's runner."""
        job = yaml.safe_load(self.checkout.read(".github/workflows/release.yml"))["jobs"]["release"]
        for step in job["steps"]:
            if "name" in step and "run" in step:
                self._run_step(step["run"], is_logged_in="TOKEN" in step.get("env", {}))
        self._upload(job["steps"][-1]["with"])

    def _run_step(self, script: str, *, is_logged_in: bool) -> None:
        variables = {
            "REGISTRY": HOST,
            "RUNNER_TEMP": self._directory,
            "GITHUB_ENV": self._exported,
            "GITHUB_ACTOR": USER,
            "GITHUB_REF_NAME": TAG,
            "GITHUB_REPOSITORY_OWNER": ACCOUNT,
            "GITHUB_REPOSITORY": f"{ACCOUNT}/{REPOSITORY}",
            "GITHUB_SERVER_URL": SERVER,
        }
        if is_logged_in:
            variables |= {"TOKEN": PASSWORD, "HOME": self._directory}
        assignments = [f"{name}={value}" for name, value in variables.items()]
        assignments += self._exported.read_text().splitlines()
        start = f"cd {self.checkout.path}; export {shlex.join(assignments)} PATH={self.programs}:$PATH\n"
        # The builds download packages, which the lab cannot. Only the lab reaches its registry.
        argv = self._cluster.shell_argv(start + script) if is_logged_in else ["sh", "-ec", start + script]
        run(*argv, timeout=_STEP_TIMEOUT)

    def _upload(self, inputs: dict[str, str]) -> None:
        self.text = self.checkout.read(inputs["body_path"])
        self.downloads.mkdir(parents=True)
        for pattern in inputs["files"].split():
            files = list(self.checkout.path.glob(pattern))
            assert files, pattern
            for file in files:
                shutil.copy(file, self.downloads)

    def server_argv(self) -> list[str]:
        options = (f"--directory={self.site}", "--bind=127.0.0.1", str(PORT))
        return self._cluster.workstation.argv(sys.executable, "-m", "http.server", *options)

    def _install_cosign(self) -> None:
        """Wrap the real cosign, so that a local key with the workflow's identity replaces Sigstore."""
        keys, cosign = self._directory / "keys", program("cosign")
        keys.mkdir()
        in_keys = ("env", f"--chdir={keys}", "COSIGN_PASSWORD=", str(cosign))
        run(*in_keys, "generate-key-pair")
        _certify(keys, identity=f"{URL}/.github/workflows/release.yml@refs/tags/{TAG}")
        authority = "--fulcio=url=https://ca.lab,certificate-chain=root.crt"
        run(*in_keys, "trusted-root", "create", authority, "--out=trusted.json")
        self.programs.mkdir()
        (self.programs / "cosign").write_text(_COSIGN.format(keys=keys, cosign=cosign))
        (self.programs / "cosign").chmod(0o755)


def _certify(keys: Path, *, identity: str) -> None:
    """Issue a certificate for cosign.pub, of the kind that Sigstore issues to a workflow."""
    root_key, root_name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=lab")
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)

    def issue(file, subject, key, *extensions):
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(root_name, subject, key, serial, now - day, now + day)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        (keys / file).write_bytes(builder.sign(root_key, SHA256()).public_bytes(Encoding.PEM))

    issue("root.crt", root_name, root_key.public_key(), x509.BasicConstraints(ca=True, path_length=None))
    issue(
        "signer.crt",
        x509.Name.from_rfc4514_string("CN=workflow"),
        load_pem_public_key((keys / "cosign.pub").read_bytes()),
        x509.SubjectAlternativeName([x509.UniformResourceIdentifier(identity)]),
        x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CODE_SIGNING]),
        x509.UnrecognizedExtension(*_ISSUER),
    )
