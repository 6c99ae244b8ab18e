"""Pushes with real Git to a real node, which builds each commit."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.inputs.git_repositories import Repository
from tests.support.nodes.build_cluster import BuildCluster, build_cluster
from tests.support.waiting import scaled, wait_until

pytestmark = pytest.mark.timeout(600)
PUSH = "git push swarmbus main"
PROCFILE = "web: swarmctl static .\n"
IDLE = "services: {web: {x-driver: process, command: 'true', deploy: {replicas: 0}}}\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BuildCluster]:
    with build_cluster(tmp_path_factory.mktemp("push")) as running:
        yield running


def create_repository(cluster: BuildCluster, parent: Path, app: str, object_format: str = "sha1") -> Repository:
    repository = Repository(parent / "clone", cluster.node.control_socket, app, object_format=object_format)
    (parent / "bin/swarmctl").write_text(f'#!/bin/sh\nexec {sys.executable} -Pm swarmbus.cli.swarmctl "$@"\n')
    (parent / "bin/swarmctl").chmod(0o755)
    repository.environment["TMPDIR"] = str(parent)
    return repository


def read_file(cluster: BuildCluster, app: str, name: str) -> str:
    with cluster.node.client() as admin:
        return cluster.get(admin.services.get(f"{app}_web").endpoint.ports[0].published_port, f"/{name}")


def test_push_deploys_only_commit_and_can_be_repeated_after_failure(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "shop")
    (git.directory / ".env").symlink_to(tmp_path / "unused")
    git.commit({"Procfile": PROCFILE, "index.html": "v1", ".gitattributes": "*.html filter=spy"})
    git.run(
        f"""echo dirty > index.html; touch untracked; mkdir ../hooks
        for name in post-checkout post-index-change; do printf '#!/bin/sh\ntouch {tmp_path}/ran' > ../hooks/$name; done
        chmod +x ../hooks/*; git config --global core.hooksPath {tmp_path}/hooks
        for name in clean smudge; do git config --global filter.spy.$name 'touch {tmp_path}/ran; cat'; done"""
    )
    assert "building on this computer" not in git.run(PUSH)
    assert read_file(cluster, "shop", "") == "v1"
    assert not (tmp_path / "ran").exists()
    assert "untracked" not in git.run("swarmctl run ls")
    assert "Everything up-to-date" in git.run(PUSH)
    git.commit({"Procfile": "web: echo broken; exit 1\n"})
    assert "rolled back" in git.run(PUSH, 1)
    commit = git.commit({"Procfile": f'build: test -n "$READY"\n{PROCFILE}', "index.html": "v2"})
    assert "swarmbus-commit-" not in git.run(PUSH, 1)
    assert read_file(cluster, "shop", "") == "v1"
    git.run(f"swarmctl env set READY=1 && {PUSH}")
    assert read_file(cluster, "shop", "") == "v2"
    git.run("git clone -q . ../other && git -C ../other remote add swarmbus swarmbus::shop")
    assert json.loads(git.run("cd ../other && swarmctl app info --json"))["commit"] == commit
    assert not list(tmp_path.glob("swarmbus-commit-*"))


def test_changed_build_input_reaches_site(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "front")
    git.commit({"Procfile": f'build: echo "$VITE_API_URL" > bundle.js\n{PROCFILE}', "index.html": ""})
    git.run(f"swarmctl env set front VITE_API_URL=https://old.example.org && {PUSH}")
    assert "swarmbus-commit-" not in git.run("swarmctl env set VITE_API_URL=https://new.example.org")
    assert read_file(cluster, "front", "bundle.js").strip() == "https://new.example.org"
    assert "Everything up-to-date" in git.run(PUSH)
    assert "env unset --stage front" in git.run("cd .. && swarmctl env unset front VITE_API_URL", 1)
    git.run(f"swarmctl env unset --stage front VITE_API_URL && {PUSH}")
    assert not read_file(cluster, "front", "bundle.js").strip()


def test_push_keeps_data_of_directory_deployment(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "wiki")
    git.commit({"Procfile": PROCFILE, "index.html": "v1"})
    git.run("swarmctl deploy --name wiki --print --output stack.yaml")
    git.run("printf '    volumes: [data:/data]\nvolumes: {data: {}}\n' >> stack.yaml && swarmctl deploy")
    git.run("swarmctl exec wiki_web sh -c 'echo a > /data/row; mkdir uploads; echo b > uploads/file'")
    assert "would lose volume wiki_data" in git.run(PUSH, 1)
    git.commit({"index.html": "v2"})
    git.run(PUSH)
    assert git.run("swarmctl exec wiki_web cat /data/row uploads/file index.html").split() == ["a", "b", "v2"]


def test_printed_commands_set_up_new_application(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "notes")
    git.commit({"web/Procfile": "worker: sleep 1000\n", "web/version": "v1", "web/.env.example": "SECRET_KEY=\n"})
    nested = "git push -o path=web swarmbus main"
    assert nested in git.run(PUSH, 1)
    output = git.run(nested)
    setup = "git push -o path=web -o setup swarmbus main"
    assert setup in output
    git.run(setup)
    assert len(git.run("swarmctl run printenv SECRET_KEY")) > 32
    assert "Everything up-to-date" in git.run(PUSH)


def test_push_must_contain_deployed_commit(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "api", "sha256")
    first = git.commit({"stack.yaml": IDLE})

    def list_commits() -> list[str]:
        with cluster.node.client() as admin:
            return [each.commit for each in admin.releases.list("api")]

    assert "api_web" in git.run(f"{PUSH} --dry-run")
    assert not list_commits()
    assert "tags are ignored" in git.run(f"git tag -am v1 v1 && {PUSH} --quiet --follow-tags")
    second = git.commit({"stack.yaml": IDLE.replace("true", "false")})
    git.run("git clone -q --depth 1 file://$PWD ../shallow")
    assert "--unshallow" in git.run("git -C ../shallow push swarmbus::api main", 1)
    git.run("git -C ../shallow push --force swarmbus::api main")
    git.run("git worktree add -qb feature ../tree HEAD~ && git -C ../tree commit -q --allow-empty -m other")
    feature = "git -C ../tree push swarmbus feature:main"
    assert "non-fast-forward" in git.run(feature, 1)
    assert "stale info" in git.run(f"{feature} --force-with-lease", 1)
    git.run(f"swarmctl stack rollback api && {PUSH}")
    assert list_commits() == [first, second, first, second]
    git.run(f"{feature} --force-with-lease")
    # Git runs this hook after it has listed the remote's commits, so the two pushes overlap.
    git.run(f"printf '#!/bin/sh\n{PUSH} --force --no-verify' > .git/hooks/pre-push && chmod +x .git/hooks/pre-push")
    assert "not a fast-forward" in git.run(f"git -C ../tree commit -q --allow-empty -m late && {feature}", 1)
    assert list_commits()[-1] == second
    assert "new branch" in git.run(f"swarmctl stack rm api && {PUSH} --no-verify")
    for line, code, reason in (
        ("git push --no-verify swarmbus feature", 1, "main or master"),
        ("git push --no-verify swarmbus v1", 1, "main or master"),
        ("git push --no-verify swarmbus :main", 1, "swarmctl app rm api"),
        (f"{feature} --force --no-verify -o detach", 1, "must be one of"),
        ("git push swarmbus::absent/api main", 128, "context 'absent' not found"),
        ("git clone swarmbus::api ../copy", 128, "stores no repository"),
    ):
        assert reason in git.run(line, code)


def test_newer_push_keeps_its_build_when_older_one_gets_ahead(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "race")
    git.commit({"Procfile": PROCFILE, "index.html": "v1"})
    git.run(f"{PUSH} -o stable=0s")
    older = git.commit({"Procfile": f"{PROCFILE}worker: sleep 1000\n", "index.html": "v2"})
    build = f"echo build >> {tmp_path}/builds; until test -e {tmp_path}/go; do sleep 0.1; done"
    git.commit({"Procfile": f"build: {build}\n{PROCFILE}", "index.html": "v3"})
    command = (*PUSH.split(), "-o", "stable=0s", "-o", "build=local")
    with subprocess.Popen(command, cwd=git.directory, env=git.environment, stderr=subprocess.PIPE, text=True) as push:
        try:
            wait_until((tmp_path / "builds").exists, "the build has started")
            git.run(f"git push -o stable=0s swarmbus {older}:refs/heads/main")
        finally:
            (tmp_path / "go").touch()
        output = push.communicate(timeout=scaled(120))[1]
    assert push.returncode == 0, output
    assert (tmp_path / "builds").read_text() == "build\n"
    assert read_file(cluster, "race", "") == "v3"
    assert "race_worker" not in git.run("swarmctl service ls")


@pytest.mark.parametrize(("app", "last_step"), [("saver", "echo row > rows"), ("idler", "true")])
def test_removal_keeps_variables_only_if_process_writes_file_as_it_stops(
    cluster: BuildCluster, tmp_path: Path, app: str, last_step: str
) -> None:
    git = create_repository(cluster, tmp_path, app)
    script = f"trap '{last_step}; exit' TERM; while true; do sleep 0.1; done"
    git.commit({"Procfile": "worker: exec sh run.sh\n", "run.sh": script})
    git.run(f"swarmctl env set {app} KEY=secret && {PUSH} -o stable=1s")
    assert ("variables are retained" in git.run(f"swarmctl stack rm {app}")) == (app == "saver")
    assert ("KEY=secret" in git.run(f"swarmctl env ls {app} || true")) == (app == "saver")


def test_interrupted_push_leaves_release_running(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "slow")
    git.commit({"stack.yaml": "services: {web: {x-driver: process, command: sleep 1000}}"})
    command = ("env", "--default-signal=INT", *PUSH.split(), "-o", "stable=1h")
    with subprocess.Popen(
        command, cwd=git.directory, env=git.environment, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as push:
        assert any("watching" in line for line in push.stderr)
        os.killpg(push.pid, signal.SIGINT)
        assert "the cluster continues release 1" in push.communicate(timeout=scaled(30))[1]
    assert push.returncode
    assert not list(tmp_path.glob("swarmbus-commit-*"))
    assert "not a fast-forward" in git.run(f"git commit -q --amend -m other && {PUSH}", 1)


def test_push_creates_and_keeps_declared_database(cluster: BuildCluster, tmp_path: Path) -> None:
    git = create_repository(cluster, tmp_path, "queue")
    git.commit({"stack.yaml": IDLE.replace("web: {", "db: {x-database: valkey}, web: {depends_on: [db], ")})
    git.run(f"{PUSH} && swarmctl db connect queue_db set key saved")
    git.commit({"stack.yaml": IDLE})
    output = git.run(PUSH, 1)
    assert "would lose database queue_db of queue_web" in output
    git.run(re.findall(r"to drop them, run `(.*)`", output)[0])
    assert "saved" in git.run("swarmctl db connect queue_db get key")
