"""A registry as users have it: HTTPS, bearer tokens, and blobs that are redirected to a second host.

A node needs no hosts.toml for it, only its names and its CA. It also answers under Docker Hub's names, so an
image that is pushed to `library/nginx` can be pulled as `nginx`.
"""

import http.client
import ssl
import sys
from pathlib import Path

from integration.net.wire.certificates import Authority
from lab.network import Namespace
from lab.process import Process, wait_until
from lab.registry import HOST, Registry
from lab.tokens import TOKEN_PORT, TokenService

HTTPS_PORT = 443
BLOB_PORT = 8443
TOKEN_HOST = "auth.docker.io"  # noqa: S105 - a host name
BLOB_HOST = "cdn.lab"
NAMES = (HOST, "registry-1.docker.io", TOKEN_HOST, BLOB_HOST)
"""All of them have one address, so that one fault or bandwidth limit covers the whole registry."""

SYSTEM_CAS = Path("/etc/ssl/certs/ca-certificates.crt")


class StockRegistry(Registry):
    """Pulls are anonymous unless the registry is started as private. Pushes need a login."""

    port = HTTPS_PORT
    open_ports = (HTTPS_PORT, TOKEN_PORT, BLOB_PORT)

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        super().__init__(namespace, directory)
        self.url = f"https://{HOST}"
        self._files = Authority(directory).issue("registry", namespace.address, hosts=NAMES)
        self.authority = self._files.authority
        self.hosts_file = directory / "etc-hosts"
        self.hosts_file.write_text(f"127.0.0.1 localhost\n{namespace.address} {' '.join(NAMES)}\n")
        self.token_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.token_tls.load_cert_chain(self._files.certificate, self._files.key)
        self.tokens = TokenService(namespace, directory, tls=self.token_tls, host=TOKEN_HOST)
        self._blob_host: Process | None = None

    def introduce_to(self, namespace: Namespace) -> None:
        """Let the programs in a namespace resolve the registry's names and trust its CA."""
        namespace.files |= {Path("/etc/hosts"): self.hosts_file, SYSTEM_CAS: self.authority}

    def start(self, *, is_private: bool = False, tokens: TokenService | None = None) -> None:
        self.tokens.public_prefix = "public/" if is_private else ""
        super().start(tokens=tokens or self.tokens)
        if self._blob_host is not None:
            return
        self._storage.mkdir(exist_ok=True)
        program = (sys.executable, "-I", Path(__file__).with_name("blob_host.py"))
        arguments = (
            self._storage,
            self.namespace.address,
            BLOB_PORT,
            self._files.certificate,
            self._files.key,
        )
        self._blob_host = Process(self.namespace.argv(*map(str, (*program, *arguments))), log=self.log)
        wait_until(
            lambda: bool(self.namespace.run("ss", "-Hltn", "sport", "=", f":{BLOB_PORT}")),
            what="the blob host to listen",
            logs=[self.log],
            still_possible=self._blob_host.is_running,
        )

    def stop(self) -> None:
        super().stop()
        if self._blob_host is not None:
            self._blob_host.kill()
            self._blob_host = None

    def close(self) -> None:
        super().close()
        self.tokens.close()

    def _settings(self) -> str:
        return super()._settings() + (
            f"  tls: {{certificate: {self._files.certificate}, key: {self._files.key}}}\n"
            "validation: {manifests: {urls: {allow: ['^http']}}}\n"
            "middleware:\n"
            f"  storage: [{{name: redirect, options: {{baseurl: 'https://{BLOB_HOST}:{BLOB_PORT}'}}}}]\n"
        )

    def _connect(self, timeout: float) -> http.client.HTTPConnection:
        connection = super()._connect(timeout)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.authority)
        connection.sock = tls.wrap_socket(connection.sock, server_hostname=HOST)
        return connection
