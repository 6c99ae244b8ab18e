"""The website: POST a name to sign the guestbook, and GET to read it. Signing requires the key."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from database import opened

TITLE = "Guests"
KEY = os.environ["KEY"]


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        rows = opened().execute("SELECT name, greeted FROM entries ORDER BY rowid")
        self.respond(200, "\n".join([TITLE, *(f"{name}{' (greeted)' * greeted}" for name, greeted in rows)]))

    def do_POST(self) -> None:
        if self.headers.get("X-Key") != KEY:
            self.respond(403, "wrong key")
            return
        name = self.rfile.read(int(self.headers["Content-Length"])).decode()
        opened().execute("INSERT INTO entries (name) VALUES (?)", (name,))
        self.respond(200, f"welcome, {name}")

    def respond(self, status: int, text: str) -> None:
        body = text.encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer((os.environ["LISTEN_HOST"], int(os.environ["PORT"])), Page).serve_forever()
