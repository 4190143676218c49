"""A port forwarding whose event streams open late, whose responses pause, and which can be cut."""

import socket
import socketserver
import threading
import time
from contextlib import suppress


class Relay(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, port: int, host: str = "127.0.0.1") -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.stream_delay = 0.0
        self.streams_may_open = threading.Event()
        self.streams_may_open.set()
        self.bytes_before_pause = 0
        """How much of its responses a connection forwards before it waits for `responses_may_continue`."""
        self.responses_may_continue = threading.Event()
        self.responses_may_continue.set()
        self._target = host, port
        self._clients: list[socket.socket] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, _client_address) -> None:
        self._clients.append(request)
        with suppress(OSError), socket.create_connection(self._target) as server:
            threading.Thread(target=self._copy, args=(server, request), daemon=True).start()
            while data := request.recv(1 << 16):
                if data.startswith(b"GET /api/live"):
                    self.streams_may_open.wait()
                    time.sleep(self.stream_delay)  # noqa: TID251 - the delay is the subject
                server.sendall(data)

    def cut(self) -> None:
        for client in list(self._clients):
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.responses_may_continue.set()
        self.shutdown()
        self.cut()
        self.server_close()

    def _copy(self, server: socket.socket, client: socket.socket) -> None:
        sent = 0
        with suppress(OSError):
            while data := server.recv(1 << 16):
                if (sent := sent + len(data)) > self.bytes_before_pause:
                    self.responses_may_continue.wait()
                client.sendall(data)
            client.shutdown(socket.SHUT_RDWR)
