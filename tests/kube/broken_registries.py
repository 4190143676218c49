"""Small registries that each have one fault, on the ports of the lab's registry."""

import base64
import json
import ssl
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from urllib.parse import urlsplit

from lab.harbor import NO_DATABASE, VULNERABLE
from lab.images import CONFIG
from lab.registry import HOST, PASSWORD, USER
from lab.stock_registry import BLOB_HOST

STRANGER = "stranger"
"""A user who has the right password, but no access to the images."""

_LOGINS = {
    "Basic " + base64.b64encode(f"{user}:{PASSWORD}".encode()).decode(): user for user in (USER, STRANGER)
}
_OWN_HEADERS = {"Docker-Distribution-API-Version": "registry/2.0"}


def _error(status, code, message, **headers):
    body = json.dumps({"errors": [{"code": code, "message": message}]}).encode()
    return status, _OWN_HEADERS | {"Content-Type": "application/json"} | headers, body


def _page(status, text):
    return status, {"Content-Type": "text/html"}, f"<html><body>{text}</body></html>".encode()


_NOT_FOUND = _error(404, "MANIFEST_UNKNOWN", "manifest unknown")
_RATE_LIMIT = _error(429, "TOOMANYREQUESTS", "You have reached your pull rate limit")
_SCHEMA_1 = {"schemaVersion": 1, "name": "team/api", "tag": "v2", "fsLayers": [], "history": []}

FAULTS = {
    "503": ("any", _page(503, "Service Unavailable")),
    "429": ("manifest", _RATE_LIMIT),
    "429 for blobs": ("blob", _RATE_LIMIT),
    "503 for blobs": ("blob", _page(503, "Service Unavailable")),
    "400": ("manifest", _error(400, "NAME_INVALID", "the name is too short")),
    "retired": ("manifest", _error(412, "UNAVAILABLE", "this registry has shut down")),
    "token 500": ("token", _page(500, "Internal Server Error")),
    "503 for logins": ("login", _page(503, "Service Unavailable")),
    "500 behind the login": ("member", _error(500, "UNKNOWN", "unknown error")),
    "no database": ("manifest", _error(401, "UNAUTHORIZED", NO_DATABASE)),
    "policy": ("manifest", _error(412, "PROJECTPOLICYVIOLATION", VULNERABLE)),
    "ban": ("any", _page(403, "Your address is blocked")),
    "web page": ("any", _page(200, "Sign in to continue")),
    "no route": ("any", (404, {"Content-Type": "text/plain"}, b"404 page not found")),
    "deleted": ("manifest", _NOT_FOUND),
    "schema 1": (
        "manifest",
        (
            200,
            {"Content-Type": "application/vnd.docker.distribution.manifest.v1+prettyjws"},
            json.dumps(_SCHEMA_1).encode(),
        ),
    ),
    "bucket 403": ("bucket", (403, {}, b"<Error><Code>AccessDenied</Code></Error>")),
    "bucket unreachable": ("blob", (307, {"Location": f"https://{BLOB_HOST}:1/bucket"}, b"")),
    "lost layer": ("layer", _error(404, "BLOB_UNKNOWN", "blob unknown to registry")),
}
"""The kind of request that each fault hits, and the response. `BrokenRegistry` has a few more."""


class BrokenRegistry:
    """It is healthy until `fault` is set. `access` is "open", "token", "hidden" or "Basic"."""

    def __init__(self, namespace, port, *, tls, access, images):
        self.name = f"{HOST}:{port}"
        self.fault = ""
        self._port, self._tls, self._access, self._images = port, tls, access, images
        self._manifests = [one for image in images.values() for one in image.manifests]
        self._blobs = {
            one.digest: one for image in images.values() for one in (*image.manifests, *image.blobs)
        }
        self._listener = namespace.listen(port)
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        with suppress(OSError):
            self._listener.shutdown(2)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _serve(self, connection):
        with suppress(OSError), connection:
            if self.fault == "no backend":
                return
            with self._tls.wrap_socket(connection, server_side=True) if self._tls else connection as stream:
                _Handler(stream, ("", 0), SimpleNamespace(respond=self._respond))

    def _respond(self, method, path, authorization):
        reference = path.rpartition("/")[2]
        blob = self._blobs.get(reference)
        user = _LOGINS.get(authorization) or authorization.partition("Bearer ")[2]
        kinds = {
            "any": True,
            "token": path == "/token",
            "login": path == "/token" and bool(authorization),
            "bucket": path.startswith("/bucket/"),
            "manifest": "/manifests/" in path,
            "member": "/manifests/" in path and user == USER,
            "blob": "/blobs/" in path,
            "layer": "/blobs/" in path and blob is not None and blob.media_type != CONFIG,
        }
        kind, response = FAULTS.get(self.fault, ("", None))
        if kinds.get(kind):
            return response
        if kinds["token"]:
            return self._token(method, authorization)
        if not kinds["bucket"] and (refusal := self._refusal(user, path)):
            return refusal
        if kinds["blob"] and self.fault == "bucket 403":
            return 307, {"Location": f"https://{BLOB_HOST}:{self._port}/bucket/{reference}"}, b""
        if kinds["manifest"] and blob not in self._manifests:
            blob = None
        if image := self._images.get(path.removeprefix("/v2/").replace("/manifests/", ":")):
            blob = image.root
        if blob is None:
            return (200, _OWN_HEADERS, b"{}") if path == "/v2/" else _NOT_FOUND
        if kinds["layer"] and self.fault == "endless layer":
            return 200, {"Content-Type": blob.media_type, "Content-Length": blob.size}, self._trickle(blob)
        body = b"".join(blob.chunks())
        if kinds["layer"] and self.fault == "corrupt layer":
            body = body[:-1] + b"?"
        return 200, {"Content-Type": blob.media_type, "Docker-Content-Digest": blob.digest}, body

    def _trickle(self, blob):
        """Yield a byte each second, and the rest once the fault has ended."""
        body, sent = b"".join(blob.chunks()), 0
        while self.fault and sent < len(body) - 1:
            yield body[sent : sent + 1]
            sent += 1
            time.sleep(1)  # noqa: TID251 - a thread
        yield body[sent:]

    def _token(self, method, authorization):
        if method == "POST":
            return _NOT_FOUND
        if authorization and authorization not in _LOGINS:
            return _error(401, "UNAUTHORIZED", "incorrect username or password")
        return 200, {}, json.dumps({"token": _LOGINS.get(authorization, "guest")}).encode()

    def _refusal(self, user, path):
        if self._access == "open" or user == USER:
            return None
        issuer = f"{BLOB_HOST}:1" if self.fault == "token host" else self.name
        challenge = f'Bearer realm="https://{issuer}/token",service="lab"'
        if self._access == "Basic":
            challenge = 'Basic realm="lab"'
        elif user == STRANGER:
            return _error(403, "DENIED", "requested access to the resource is denied")
        elif user and self._access == "hidden" and path != "/v2/":
            return _NOT_FOUND
        elif user:
            challenge += ',error="insufficient_scope"'
        return _error(401, "UNAUTHORIZED", "authentication required", **{"WWW-Authenticate": challenge})


def server_context(files, *, needs_client=False):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    if needs_client:
        context.load_verify_locations(files.authority)
        context.verify_mode = ssl.CERT_REQUIRED
    return context


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        authorization = self.headers.get("Authorization", "")
        status, headers, body = self.server.respond(self.command, urlsplit(self.path).path, authorization)
        self.send_response(status)
        if isinstance(body, bytes):
            headers, body = headers | {"Content-Length": len(body)}, [body]
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.writelines(body)

    do_HEAD = do_POST = do_GET  # noqa: N815

    def handle(self):
        if not isinstance(self.connection, ssl.SSLSocket) and self.rfile.peek(1).startswith(b"\x16"):
            self.wfile.write(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
        else:
            super().handle()

    def log_message(self, *_):
        pass
