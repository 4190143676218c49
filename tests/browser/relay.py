"""A port forwarding to the status page, whose event streams open late and can be cut."""

import socket
import socketserver
import threading
import time
from contextlib import suppress


class Relay(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, page_port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.stream_delay = 0.0
        self.streams_may_open = threading.Event()
        self.streams_may_open.set()
        self._page_port = page_port
        self._clients: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, _client_address) -> None:
        self._clients.append(request)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._page_port)) as page:
            threading.Thread(target=_copy, args=(page, request), daemon=True).start()
            while data := request.recv(1 << 16):
                if data.startswith(b"GET /api/live"):
                    self.streams_may_open.wait()
                    time.sleep(self.stream_delay)  # noqa: TID251 - the delay is the subject
                page.sendall(data)

    def cut(self) -> None:
        for client in list(self._clients):
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.shutdown()
        self.cut()
        self.server_close()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)
