"""Tests the static site server over real HTTP connections on loopback."""

from __future__ import annotations

import gzip
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.inputs.source_apps import write_files
from tests.support.waiting import scaled

SCRIPT = "console.log(1);\n" * 200
FILES = {
    "index.html": "start",
    "about.html": "about",
    "404.html": "missing",
    "docs/index.html": "docs",
    "assets/app.mjs": SCRIPT,
    "assets/ü 1.woff2": "font",
    "digits.bin": "0123456789",
    ".env": "secret",
    ".git/config": "secret",
    ".well-known/security.txt": "contact",
    ".well-known/.hidden": "secret",
}


class Response(NamedTuple):
    status: int
    body: bytes
    headers: HTTPMessage


class Site(NamedTuple):
    root: Path
    port: int
    pid: int

    def get(self, path: str, method: str = "GET", **headers: str) -> Response:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=scaled(10))) as connection:
            connection.request(method, path, headers={name.replace("_", "-"): text for name, text in headers.items()})
            response = connection.getresponse()
            return Response(response.status, response.read(), response.headers)


def run_server(scratch: Path, *flags: str, **env: str) -> Iterator[Site]:
    root = write_files(scratch / "site", FILES)
    (scratch / "outside.txt").write_text("secret")
    (root / "outside.txt").symlink_to("../outside.txt")
    (root / "settings.txt").symlink_to(".env")
    command = (Path(sys.executable).with_name("swarmctl"), "static", root, "--address=127.0.0.1", *flags)
    with subprocess.Popen(command, env={"PORT": "0", **env}, stderr=subprocess.PIPE, text=True) as server:
        try:
            yield Site(root, int(re.search(r":(\d+)$", server.stderr.readline())[1]), server.pid)
        finally:
            server.terminate()
        warning = "warning: the server runs as root; set a user on the service\n" * ("--spa" in flags)
        assert (server.stderr.read().removeprefix(warning), server.wait()) == ("", 0)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    scratch = tmp_path_factory.mktemp("site")
    yield from run_server(scratch, SWARMBUS_APP_DIR=str(scratch))


@pytest.fixture
def single_page(tmp_path: Path) -> Iterator[Site]:
    yield from run_server(tmp_path, "--spa", "--prefix", "/shop/", SWARMBUS_APP_DIR=str(tmp_path / "task"))


def test_static_site_serves_files_with_their_types(site: Site) -> None:
    expected = {
        "/?a=b": ("start", "text/html"),
        "/about": ("about", "text/html"),
        "/docs/": ("docs", "text/html"),
        "/assets/app.mjs": (SCRIPT, "text/javascript; charset=utf-8"),
        "/assets/%C3%BC%201.woff2": ("font", "font/woff2"),
        "/.well-known/security.txt": ("contact", "text/plain; charset=utf-8"),
    }
    responses = {path: site.get(path) for path in expected}
    assert {path: (each.body.decode(), each.headers["Content-Type"]) for path, each in responses.items()} == expected
    head = site.get("/", "HEAD")
    assert (head.status, head.body, head.headers["Content-Length"]) == (200, b"", "5")
    assert site.get("/", "POST").status == 405
    assert site.get("/docs?a=b").headers["Location"] == "/docs/?a=b"
    for prefix, location in (("/a%20b", "/a%20b/docs/"), ("//other", "/other/docs/")):
        assert site.get("/docs", X_Forwarded_Prefix=prefix).headers["Location"] == location
    assert site.get("/%2Fdocs").headers["Location"] == "/docs/"


def test_static_site_does_not_serve_dotfiles_directory_listings_or_files_outside_root(site: Site) -> None:
    paths = ("/.env", "/%2eenv", "/.git/config", "/.well-known/.hidden", "/.well-known/../.env", "/settings.txt")
    paths += ("/assets/", "/assets", "/outside.txt", "/../outside.txt", "/..%2foutside.txt", "/%00", "/" + "a" * 999)
    assert {path: site.get(path)[:2] for path in paths} == dict.fromkeys(paths, (404, b"missing"))


def test_static_server_does_not_run_as_root_in_task(site: Site) -> None:
    ids = re.findall(r"[UG]id:(.*)", Path(f"/proc/{site.pid}/status").read_text())
    assert "0" not in " ".join(ids).split()


def test_static_site_serves_ranges(site: Site) -> None:
    expected = {"2-4": (206, b"234"), "7-": (206, b"789"), "-2": (206, b"89"), "8-99": (206, b"89")}
    expected |= {"0-0,2-3": (200, b"0123456789")}
    assert {each: site.get("/digits.bin", Range=f"bytes={each}")[:2] for each in expected} == expected
    assert site.get("/digits.bin", Range="bytes=2-4").headers["Content-Range"] == "bytes 2-4/10"
    assert site.get("/digits.bin", Range="bytes=10-").status == 416
    etag = site.get("/digits.bin").headers["ETag"]
    assert site.get("/digits.bin", Range="bytes=2-4", If_Range=etag).status == 206
    assert site.get("/digits.bin", Range="bytes=2-4", If_Range='"other"').status == 200


def test_static_site_handles_conditional_requests_correctly_after_rollback(site: Site) -> None:
    def publish(text: str, modified_at: int) -> str:
        (site.root / "new").write_text(text)
        os.utime(site.root / "new", (modified_at, modified_at))
        (site.root / "new").rename(site.root / "page.html")
        return site.get("/page.html").headers["ETag"]

    good, bad = publish("good", 1000), publish("evil", 2000)
    assert publish("good", 500) == good
    assert site.get("/page.html", If_None_Match=bad)[:2] == (200, b"good")
    assert site.get("/page.html", If_Modified_Since="Thu, 01 Jan 2026 00:00:00 GMT")[:2] == (200, b"good")
    assert site.get("/page.html", If_None_Match=f"{bad}, W/{good}")[:2] == (304, b"")
    assert site.get("/page.html").headers["Cache-Control"] == "no-cache"


def test_static_site_compresses_text_when_accepted(site: Site) -> None:
    compressed = site.get("/assets/app.mjs", Accept_Encoding="br, gzip;q=0.5")
    plain = site.get("/assets/app.mjs", Accept_Encoding="gzip;q=0")
    assert gzip.decompress(compressed.body) == plain.body == SCRIPT.encode()
    assert compressed.headers["ETag"] != plain.headers["ETag"]
    assert plain.headers["Vary"] == "Accept-Encoding"


def test_static_site_responds_while_other_clients_stall(site: Site) -> None:
    with (site.root / "large.bin").open("wb") as file:
        file.truncate(32 << 20)
    address = ("127.0.0.1", site.port)
    with socket.create_connection(address) as silent, socket.create_connection(address) as slow:
        silent.sendall(b"GET / HT")
        slow.sendall(b"GET /large.bin HTTP/1.1\r\nHost: a\r\n\r\n")
        assert slow.recv(12) == b"HTTP/1.1 200"
        assert site.get("/").body == b"start"


def test_single_page_app_serves_index_page_for_unknown_paths(single_page: Site) -> None:
    assert single_page.get("/").headers["Location"] == "/shop/"
    assert single_page.root.stat().st_uid == os.geteuid(), "files outside the task must keep their owner"
    assert single_page.get("/shop/orders/7")[:2] == (200, b"start")
    assert single_page.get("/shop/assets/app.mjs").body == SCRIPT.encode()
    assert [single_page.get(path, Accept="*/*").status for path in ("/shop/assets/old.js", "/.git/HEAD")] == [404, 404]
