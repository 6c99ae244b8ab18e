"""The month's surroundings: the user's computer, servers that have only sshd, a bucket, and a certificate authority."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.hosts.netns import BridgedHosts
from tests.support.hosts.ssh_machine import SshMachine
from tests.support.third_party.language_runtimes import build_offline_environment
from tests.support.third_party.minio import run_minio
from tests.support.third_party.pebble import pebble

SERVERS_MAX = 9
LOGIN = "ada:secret"


class Hosts:
    def __init__(self, home: Path, programs: Path, cables: BridgedHosts, stack: ExitStack) -> None:
        self.home, self.cables, self._stack = home, cables, stack
        self.servers: dict[int, SshMachine] = {}
        self._count, self._storage = 0, stack.enter_context(ExitStack())
        self.entry = cables.address(1)
        """The address to which every domain points."""
        self.acme = stack.enter_context(pebble(home, host=cables.address(0), resolve_to=self.entry))
        self.bucket = self.start_storage()
        self._tls = ssl.create_default_context(cadata=_run_curl(f"{self.acme.management}/roots/0"))
        self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        (home / "bin").mkdir()
        (home / "config").write_text(f"Include {home}/m?/config\n")
        (home / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {home}/config "$@"\n')
        (home / "bin/ssh").chmod(0o755)
        (home / ".gitconfig").write_text("[user]\nname = test\nemail = test@example.org\n")
        self.environment = {
            **dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "TMPDIR"), str(home)),
            **build_offline_environment(home),
            "SWARMBUS_PACKAGE_CACHE": os.environ["SWARMBUS_PACKAGE_CACHE"],
            "PATH": f"{home}/bin:{programs}:{sys.prefix}/bin:/usr/bin:/bin",  # An earlier release needs the tests' uv.
        }

    def add_server(self) -> int:
        number = self._count = self._count + 1
        self.servers[number] = self._stack.enter_context(
            SshMachine(
                self.home / f"m{number}",
                f"m{number}",
                address=self.cables.address(number),
                wrapper=self.cables.wrapper(number),
                environment=self.acme.environment,
            )
        )
        return number

    def destroy_server(self, number: int) -> None:
        self.servers.pop(number).power_off()

    def point_domains_to(self, number: int) -> None:
        self.entry = self.cables.address(number)
        _run_curl(f"{self.acme.names}/set-default-ipv4", "-d", json.dumps({"ip": self.entry}))

    def start_storage(self) -> str:
        return self._storage.enter_context(run_minio(self.home, f"{self.cables.address(0)}:9000"))

    def stop_storage(self) -> None:
        self._storage.close()

    def empty_bucket(self) -> None:
        self.stop_storage()
        for directory in self.home.glob("s3/shop/*"):
            shutil.rmtree(directory)
        self.start_storage()

    def request(self, url: str, path: str = "", *, has_login: bool = True, timeout_s: float = 10) -> dict | str:
        """Return the application's response, or else the reason for none. With a path, this is a write."""
        parts = urlsplit(url)
        address = self.entry if parts.hostname.endswith(".org") else parts.hostname
        port = parts.port or (443 if parts.scheme == "https" else 80)
        headers = {"Authorization": f"Basic {b64encode(LOGIN.encode()).decode()}"} if has_login else {}
        try:
            with closing(http.client.HTTPConnection(parts.netloc)) as connection:
                connection.sock = socket.create_connection((address, port), timeout_s)
                if parts.scheme == "https":
                    connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=parts.hostname)
                connection.request("POST" if path else "GET", f"/{path}", headers=headers)
                response = connection.getresponse()
                return json.loads(response.read()) if response.status == 200 else f"status {response.status}"
        except (OSError, http.client.HTTPException, ValueError) as error:
            return repr(error)


def _run_curl(*arguments: str) -> str:
    command = ("curl", "-skf", "--max-time", "60", "--noproxy", "*", *arguments)
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@contextmanager
def rent_hosts(home: Path, programs: Path) -> Iterator[Hosts]:
    """Move this thread to the user's computer, whose network has no other route. ``programs`` has ``swarmctl``."""
    home.mkdir()
    with BridgedHosts(SERVERS_MAX + 1) as cables, ExitStack() as stack:
        stack.callback(os.setns, stack.enter_context(Path("/proc/thread-self/ns/net").open()))
        with Path("/run/netns", cables.namespace(0)).open() as laptop:
            os.setns(laptop)
        yield Hosts(home, programs, cables, stack)
