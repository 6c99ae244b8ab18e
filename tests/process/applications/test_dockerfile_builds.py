"""Builds Dockerfiles on a real node with buildah, from a computer without Docker, and runs the images."""

from __future__ import annotations

import base64
import json
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from tests.support.fakes.pki import web_certificate
from tests.support.fakes.registry import PASSWORD, USER, Registry
from tests.support.inputs.git_repositories import Repository
from tests.support.nodes.build_cluster import BuildCluster, build_cluster, enter_host
from tests.support.nodes.swarm import SWARMCTL
from tests.support.third_party.buildah import BUILDAH
from tests.support.third_party.docker_engine import BUSYBOX, DockerEngine, missing
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(400),
    pytest.mark.skipif(bool(missing()) or not BUILDAH.exists(), reason=missing() or "run `make test-deps` for buildah"),
]

SHELL = 'RUN ["/busybox", "sh", "-c", "/busybox mkdir /bin; /busybox --install -s /bin"]\n'
SCRATCH = f"FROM scratch\nCOPY busybox /\n{SHELL}"
SERVICE = "services: {web: {build: {%s}, stop_signal: SIGKILL, deploy: {update_config: {monitor: 1s}}}}"
STAGES = f"""{SHELL}ARG GREETING
COPY . /app
RUN --mount=type=cache,target=/cached --mount=type=secret,id=token <<END
set -e; cat /run/secrets/token; echo "$GREETING" > /app/greeting; chown 1000:1000 /app; sleep 600 &
END
USER 1000
RUN echo "user $(id -u)"
HEALTHCHECK --interval=1s CMD test -e /app/greeting
FROM scratch
RUN unused
"""


class Site(NamedTuple):
    cluster: BuildCluster
    engine: DockerEngine
    registry: Registry

    def create_repository(self, directory: Path, app: str = "shop") -> Repository:
        repository = Repository(directory / app, self.cluster.node.control_socket, app)
        repository.environment["DOCKER_HOST"] = f"unix://{directory}/missing.sock"
        shutil.copy(BUSYBOX, repository.directory)
        repository.commit({"stack.yaml": SERVICE % "context: ."})
        return repository

    def format_deploy(self, flags: str = "") -> str:
        swarmctl = (*self.cluster.hosts.wrapper(0), *SWARMCTL, "-s", self.cluster.node.control_socket)
        return f"exec {shlex.join(swarmctl)} deploy --replace {flags}"

    def find_container(self, app: str) -> str:
        return self.engine.cli("ps", "-q", "--filter", f"name=^{app}_web").strip()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    certificate = tmp_path_factory.mktemp("registry") / "certificate.pem"
    environment = {"PATH": f"{BUILDAH}/bin:{os.environ['PATH']}", "SSL_CERT_FILE": str(certificate)}
    with ExitStack() as stack:
        engine = DockerEngine(Path(stack.enter_context(TemporaryDirectory(prefix="sbe-"))))
        after_node = stack.enter_context(ExitStack())
        options = (tmp_path_factory.mktemp("builds"), "--engine-addr", f"unix://{engine.socket}")
        cluster = stack.enter_context(build_cluster(*options, environment=environment))
        node_host = after_node.enter_context(enter_host(cluster.hosts, 0))
        after_node.callback(lambda: node_host.submit(engine.stop).result())
        node_host.submit(engine.start).result()
        certificate.write_bytes(web_certificate(cluster.hosts.address(1)))
        with enter_host(cluster.hosts, 1) as host:
            registry = host.submit(Registry, host=cluster.hosts.address(1)).result()
        registry.start(certificate)
        stack.callback(registry.stop)
        with cluster.node.client() as admin:
            wait_until(lambda: "docker" in admin.nodes.list()[0].description.drivers, "the node finds Docker", 60)
        cluster.node.swarmctl("app", "allow-dockerfile", "shop")
        yield Site(cluster, engine, registry)


def test_dockerfile_is_built_on_cluster_when_docker_is_unavailable(site: Site, tmp_path: Path) -> None:
    app, node = site.create_repository(tmp_path), site.cluster.node
    app.commit({
        "stack.yaml": SERVICE % "dockerfile: web.in, target: run, args: {GREETING: 'a, b'}, labels: {team: red}",
        "web.in": f"#include <missing>\nFROM {site.registry.push_server('team/base:1', 'one')} AS run\n{STAGES}",
        ".dockerignore": "*\n!public\n",
        "public/page": "",
    })  # fmt: skip  # the mapping is the only argument
    (app.directory / "public/link").symlink_to("/etc/passwd")
    output = app.run(site.format_deploy(), code=1)
    assert "building on the cluster" in output
    assert "--build-secret docker-config" in output, output
    login = {site.registry.address: {"auth": base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()}}
    for name, value in (("docker-config", json.dumps({"auths": login})), ("token", "private-value\n")):
        (tmp_path / name).write_text(value)
        node.swarmctl("secret", "create", name, str(tmp_path / name))
    deploy = site.format_deploy("--build-secret docker-config --build-secret token")
    assert "private-value" not in app.run(deploy)
    assert "user 1000" in node.swarmctl("logs", "--build", "shop")

    container = site.find_container("shop")
    script = "cd /app; cat greeting; echo *; stat -c %u . greeting; readlink public/link"
    expected = "a, b\ngreeting public\n1000\n0\n/etc/passwd"
    assert site.engine.cli("exec", container, "sh", "-c", script).strip() == expected
    described = site.engine.cli("inspect", "-f", "{{.Config.Labels.team}} {{.State.Health.Status}}", container)
    assert described.split() == ["red", "healthy"]
    assert "user 1000" not in app.run(deploy), "each step is cached"
    assert site.find_container("shop") == container


def test_operator_pushes_dockerfile_only_while_admin_allows_it(site: Site, tmp_path: Path) -> None:
    app, node, credential = site.create_repository(tmp_path, "blog"), site.cluster.node, tmp_path / "credential"
    node.swarmctl("user", "create", "ci", "--role", "operator", "--stack", "blog", "--output", str(credential))
    app.environment["SWARM_SOCKET"] = str(credential)
    app.commit({"Dockerfile": f"{SCRATCH}CMD sleep 600"})
    push = f"{shlex.join(site.cluster.hosts.wrapper(0))} git push -o stable=0s swarmbus main"
    assert "`swarmctl app allow-dockerfile blog`" in app.run(push, code=1)
    node.swarmctl("app", "allow-dockerfile", "blog")
    app.run(push)
    assert site.find_container("blog")
    node.swarmctl("app", "allow-dockerfile", "blog", "--revoke")
    app.commit({})
    assert "may not build Dockerfiles" in app.run(push, code=1)


@pytest.mark.parametrize(
    ("dockerfile", "message"),
    [
        # The test's proxy denies this registry.
        pytest.param("FROM python:3.12", "docker.io/library/python:3.12", id="short-name"),
        pytest.param("FROM dir:/build/source", "dir:/build/source", id="path"),
        pytest.param(f"{SCRATCH}RUN dd if=/dev/zero of=/dev/null bs=400M count=1", "--build-memory", id="memory"),
    ],
)
def test_failed_dockerfile_reports_cause(site: Site, tmp_path: Path, dockerfile: str, message: str) -> None:
    app = site.create_repository(tmp_path)
    app.commit({"Dockerfile": dockerfile})
    output = app.run(f"! ({site.format_deploy('--build cluster --build-memory 256m')})")
    assert message in output, output


def test_run_is_unprivileged_and_leaves_nothing_when_client_is_killed(site: Site, tmp_path: Path) -> None:
    app, sleep = site.create_repository(tmp_path), f"/bin/sleep 8{os.getpid()}"
    app.commit({"Dockerfile": f"{SCRATCH}RUN setsid {sleep} & wait"})

    def find_step() -> str:
        return subprocess.run(("pgrep", "-fx", sleep), capture_output=True, text=True, check=False).stdout.strip()

    with subprocess.Popen(("sh", "-c", site.format_deploy()), cwd=app.directory, env=app.environment) as client:
        try:
            wait_until(lambda: find_step() or client.poll() is not None, "the step runs", 90)
            assert client.poll() is None
            step = Path("/proc", find_step())
            assert step.stat().st_uid != 0
            assert "NoNewPrivs:\t1\nSeccomp:\t2" in (step / "status").read_text()
            assert "-background/" in (step / "cgroup").read_text()
            assert "- cgroup" not in (step / "mountinfo").read_text()
            assert "- overlay" in (step / "mountinfo").read_text()
            assert (step / "oom_score_adj").read_text() == "1000\n"
            assert not (step / "ns/net").samefile(f"/run/netns/{site.cluster.hosts.namespace(0)}")
        finally:
            client.kill()
    wait_until(lambda: not find_step(), "the step is killed", 60)
    # Every mount of the build is on its disk, which the kernel detaches only after the last one.
    state = os.fsencode(site.cluster.node.state_dir)
    wait_until(lambda: state not in subprocess.check_output(("losetup", "--list")), "the disk is detached", 60)
    app.commit({"Dockerfile": f"{SCRATCH}RUN echo $((40 + 2)) steps; false"})
    assert "42 steps" in app.run(site.format_deploy(), code=1)
