"""The application of the generated month. ``release.json`` has its version, and the flaw that this version has."""

import json
import os
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psycopg

RELEASE = json.loads(Path("release.json").read_text())
FLAW = "web" if os.environ.get("GREETING") == "crash" else RELEASE["flaw"]
DIRECTORIES = ("media", "data")
"""The first upload creates one, and the other also has a committed file."""
IDLE_CONNECTIONS = []


def query(statement, *values):
    """Use a pool, as frameworks do. Every statement can be repeated if its idle connection turns out to be closed."""
    with suppress(IndexError, psycopg.OperationalError):
        return execute(IDLE_CONNECTIONS.pop(), statement, values)
    database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True, tcp_user_timeout=5000)
    return execute(database, statement, values)


def execute(database, statement, values):
    cursor = database.execute(statement, values)
    rows = [row[0] for row in cursor] if cursor.description else []
    IDLE_CONNECTIONS.append(database)
    return rows


def exit_if_poisoned():
    if query("SELECT 1 FROM writes WHERE id = 'poison'"):
        os._exit(1)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        files = [file.name for directory in DIRECTORIES for file in Path(directory).glob("file-*")]
        self.respond(
            version=RELEASE["version"],
            prices=Path("data/prices.txt").read_text(),
            GREETING=os.environ.get("GREETING", ""),
            VITE_API_URL=Path("bundle.js").read_text(),
            writes=[*query("SELECT id FROM writes"), *files],
        )

    def do_POST(self):
        name = self.path[1:]
        if name.startswith("file-"):
            directory = Path(DIRECTORIES[int(name[-1]) % 2])
            directory.mkdir(exist_ok=True)
            with (directory / name).open("w") as file:
                os.fsync(file.fileno())
        else:
            time.sleep(4 * name.startswith("row-slow"))  # sleep: a slow request
            query("INSERT INTO writes VALUES (%s) ON CONFLICT DO NOTHING", name)
            exit_if_poisoned()
        self.respond(stored=name)

    def respond(self, **fields):
        body = json.dumps(fields).encode()
        self.send_response(500 if FLAW == "errors" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def run(process):
    if process == FLAW:
        sys.exit(f"this version's {process} is broken")
    if process == "migration":
        query("CREATE TABLE IF NOT EXISTS writes (id text PRIMARY KEY)")
    elif process == "worker":
        threading.Event().wait()
    else:
        exit_if_poisoned()
        if FLAW == "late":
            threading.Timer(1.5, os._exit, (1,)).start()
        ThreadingHTTPServer.request_queue_size = 128
        ThreadingHTTPServer((os.environ.get("LISTEN_HOST", ""), int(os.environ["PORT"])), Handler).serve_forever()


run(sys.argv[1])
