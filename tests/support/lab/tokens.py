"""A token service for docker-registry. Repositories under `public/` allow anonymous pulls."""

import base64
import datetime
import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, parse_qsl, urlsplit

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

TOKEN_PORT = 5001
LOGIN = ("lab", "lab")


def _basic(login):
    return "Basic " + base64.b64encode(":".join(login).encode()).decode()


BASIC = _basic(LOGIN)


def _encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class TokenService:
    def __init__(self, namespace, directory, *, tls=None, host=None):
        self.public_prefix = "public/"
        self.rule = lambda _repository, _has_login: None
        """Returns a status to respond with, or None."""

        self.login = LOGIN
        self.accepts_post = False
        """Whether containerd's first attempt, with OAuth, gets a token. Otherwise it falls back to GET."""

        self.keeps_connections = False
        self.anonymous_failure = None
        self.requests = 0

        self._key = rsa.generate_private_key(65537, 2048)
        name = x509.Name.from_rfc4514_string("CN=lab")
        now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
        builder = x509.CertificateBuilder(name, name, self._key.public_key(), 1, now - day, now + day)
        self._certificate = builder.sign(self._key, SHA256())
        bundle = directory / "tokens.pem"
        bundle.write_bytes(self._certificate.public_bytes(Encoding.PEM))
        realm = f"{'https' if tls else 'http'}://{host or namespace.address}:{TOKEN_PORT}/token"
        settings = {"realm": realm, "service": "lab", "issuer": "lab", "rootcertbundle": str(bundle)}
        self.registry_config = f"auth: {json.dumps({'token': settings})}\n"
        self._server = ThreadingHTTPServer(("", 0), _Handler, bind_and_activate=False)
        self._server.socket.close()
        listener = namespace.listen(TOKEN_PORT)
        if tls:
            listener = tls.wrap_socket(listener, server_side=True, do_handshake_on_connect=False)
        self._server.socket = listener
        self._server.tokens = self
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        self._server.shutdown()
        self._server.server_close()

    def push_authorization(self, repository):
        return f"Bearer {self.token([repository], ['pull', 'push'])}"

    def token(self, repositories, actions):
        chain = [base64.b64encode(self._certificate.public_bytes(Encoding.DER)).decode()]
        access = [{"type": "repository", "name": name, "actions": actions} for name in repositories]
        now = int(time.time())
        claims = {"iss": "lab", "aud": "lab", "nbf": now - 60, "exp": now + 600, "access": access}
        signed = ".".join(
            _encode(json.dumps(one).encode()) for one in ({"alg": "RS256", "x5c": chain}, claims)
        )
        return f"{signed}.{_encode(self._key.sign(signed.encode(), padding.PKCS1v15(), SHA256()))}"


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        if self.server.tokens.keeps_connections:
            self.protocol_version = "HTTP/1.1"
        with suppress(OSError):
            super().handle()

    def do_GET(self):
        self._grant(self.headers["Authorization"], parse_qs(urlsplit(self.path).query).get("scope", []))

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if not self.server.tokens.accepts_post:
            self._respond(404, "")
            return
        form = dict(parse_qsl(body.decode()))
        self._grant(_basic((form["username"], form["password"])), form["scope"].split(), key="access_token")

    def _grant(self, login, scopes, key="token"):
        valid = _basic(self.server.tokens.login)
        wanted = [scope.split(":")[1] for scope in scopes]
        granted = [
            name for name in wanted if login == valid or name.startswith(self.server.tokens.public_prefix)
        ]
        status = {None: self.server.tokens.anonymous_failure or 200, valid: 200}.get(login, 401)
        status = self.server.tokens.rule(next(iter(wanted), ""), login is not None) or status
        actions = ["pull", "push"] if login == valid else ["pull"]
        self._respond(status, self.server.tokens.token(granted, actions), key)

    def _respond(self, status, token, key="token"):
        self.server.tokens.requests += 1
        body = json.dumps({key: token}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
