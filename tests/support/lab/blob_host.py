"""Serves docker-registry's storage over HTTPS, like the CDN to which a public registry redirects.

Usage: blob_host.py DIRECTORY ADDRESS PORT CERTIFICATE KEY. It logs in docker-registry's format.
"""

import os
import re
import socket
import ssl
import sys
from contextlib import suppress
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer


class Handler(SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(OSError):
            super().handle()

    def do_GET(self):
        path = Path(self.translate_path(self.path))
        if not path.is_file():
            self.send_error(404)
            return
        size = path.stat().st_size
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers["Range"] or "")
        start, end = (int(wanted[1]), min(int(wanted[2] or size) + 1, size)) if wanted else (0, size)
        if wanted and start >= end:
            self.send_error(416)
            return
        status, sent = 206 if wanted else 200, 0
        self.send_response(status)
        self.send_header("Content-Length", str(end - start))
        if wanted:
            self.send_header("Content-Range", f"bytes {start}-{end - 1}/{size}")
        self.end_headers()
        try:
            with path.open("rb") as file:
                file.seek(start)
                while self.command == "GET" and (chunk := file.read(min(65_536, end - start - sent))):
                    sent += self.wfile.write(chunk)
        finally:
            request = f"{self.command} /blobs/{path.parts[-4]}:{path.parts[-2]} HTTP/1.1"
            client, agent = self.client_address[0], self.headers["User-Agent"]
            os.write(1, f'{client} - - [] "{request}" {status} {sent} "" "{agent}"\n'.encode())

    do_HEAD = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


class Server(ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 1024


def serve(directory, address, port, certificate, key):
    os.chdir(directory)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    Server.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with Server((address, int(port)), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.serve_forever()


if __name__ == "__main__":
    serve(*sys.argv[1:])
