"""Tests how a follower reads a repository and runs a job, with real Git and mock servers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace

import pytest

from swarmbus.features.applications.core.follow_messages import FollowerJob, FollowSettings
from swarmbus.features.applications.git.checkout import check_out
from swarmbus.features.applications.git.follow.follower import Follower
from swarmbus.features.applications.git.follow.remote import read_branch
from swarmbus.features.applications.git.repository import GitError
from swarmbus.kit.errors import InvalidArgument
from tests.support.inputs.git_repositories import Repository
from tests.support.running import run_async

COMMIT = "a" * 40


@contextmanager
def serve(*, private: tuple[str, ...], moved_to: str = "") -> Iterator[tuple[str, list[str]]]:
    """Yield a repository's URL, and the logins that it receives. The methods in ``private`` need a login."""
    logins: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond("advertisement", "version 2", "ls-refs")

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.respond("result", f"{COMMIT} HEAD symref-target:refs/heads/master")

        def respond(self, kind: str, *lines: str) -> None:
            logins.extend(self.headers.get_all("Authorization", ()))
            is_denied = self.command in private and "Authorization" not in self.headers
            self.send_response(401 if is_denied else 301 if moved_to else 200)
            self.send_header("WWW-Authenticate", 'Basic realm="git"')
            self.send_header("Location", f"{moved_to}/info/refs?service=git-upload-pack")
            self.send_header("Content-Type", f"application/x-git-upload-pack-{kind}")
            self.end_headers()
            self.wfile.write("".join(f"{len(each) + 5:04x}{each}\n" for each in lines).encode() + b"0000")

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/shop.git", logins
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def bypass_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")


def test_follower_finds_default_branch_of_private_repository() -> None:
    with serve(private=("GET", "POST")) as (url, _):
        assert read_branch(FollowSettings(id="", url=url, token="hidden")) == ("master", COMMIT)


@pytest.mark.parametrize("old", [(), ("GET",)])
@pytest.mark.parametrize("new", [("GET", "POST"), ("POST",)])
def test_follower_sends_no_token_after_redirect(old: tuple[str, ...], new: tuple[str, ...]) -> None:
    with serve(private=new) as (target, logins), serve(private=old, moved_to=target) as (url, _):
        with pytest.raises(GitError):
            read_branch(FollowSettings(id="", url=url, token="hidden"))
        assert not logins


def test_checkout_rejects_commit_that_would_fill_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = Repository(tmp_path / "shop", tmp_path / "unused.sock", "shop")
    commit = repository.commit({"zeros": "0" * (1 << 20)})
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=2 << 20))
    with pytest.raises(InvalidArgument, match="needs 3 MiB of free disk space"):
        run_async(check_out(repository.directory, commit, ".", "shop", is_trusted=False).__aenter__())


def test_killed_deployment_is_reported_as_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "python").write_text("#!/bin/sh\ncat >/dev/null\nkill -KILL $$")
    (tmp_path / "python").chmod(0o755)
    monkeypatch.setattr("sys.executable", str(tmp_path / "python"))
    monkeypatch.chdir(tmp_path)
    job = FollowerJob(id="1", settings=FollowSettings(id="", url=""), commit=COMMIT)
    result = run_async(Follower(SimpleNamespace(socket=""), "shop", "task", print)._run_job(job))
    assert (result.error, result.is_retryable) == ("the deployment's process exited with code -9", True)
