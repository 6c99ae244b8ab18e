"""A website that takes 200 ms per page and responds with its version. ERROR_RATE is the share of pages that fail."""

import os
import random
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERSION = os.environ.get("VERSION", "1")
ERROR_RATE = float(os.environ.get("ERROR_RATE", "0"))


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        if self.path == "/healthz":
            self.respond(200, "ok\n")
            return
        time.sleep(0.2)
        self.respond(500 if random.random() < ERROR_RATE else 200, f"version {VERSION}\n")

    def respond(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_request(self, *_: object) -> None:
        pass


ThreadingHTTPServer.request_queue_size = 1024
ThreadingHTTPServer((os.environ["LISTEN_HOST"], int(os.environ["PORT"])), Page).serve_forever()
