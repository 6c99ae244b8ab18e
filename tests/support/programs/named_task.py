"""A task that responds to UDP datagrams and to ``GET /`` with its first argument, and to ``GET /N`` with N megabytes."""

from __future__ import annotations

import os
import socket
import socketserver
import sys
import threading

MEGABYTE = b"0123456789" * 100_000


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self) -> None:
        while request := self.rfile.readline():
            while self.rfile.readline().strip():
                pass
            size = request.split()[1][1:]
            chunks = [MEGABYTE] * int(size) if size.isdigit() else [sys.argv[1].encode()]
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (sum(map(len, chunks)), chunks[0]))
            self.wfile.writelines(chunks[1:])


def main() -> None:
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    server = socketserver.ThreadingTCPServer(("", int(os.environ.get("PORT", "80"))), Handler)
    threading.Thread(target=server.serve_forever).start()
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("", int(os.environ.get("PORT_53_UDP", "0"))))
        while True:
            udp.sendto(sys.argv[1].encode(), udp.recvfrom(65535)[1])


if __name__ == "__main__":
    main()
