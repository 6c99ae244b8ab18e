"""Tests the limits of a build on a server with systemd and cgroups v2."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.rented_servers import RentedServer, missing, rented_servers, workstation_variables
from tests.support.nodes.swarm import SWARMCTL, clean_environment
from tests.support.third_party.docker_engine import BUSYBOX
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.vm, pytest.mark.skipif(missing() != "", reason=missing()), pytest.mark.timeout(600)]

BUILD = (
    "swarmctl service create -q --name build --driver process --isolation confined --network builders "
    "--restart-condition none --limit-memory 128m --driver-opt build_cache=shop.confined -- sleep 600"
)


def test_build_has_its_limits_on_cgroups_v2(tmp_path: Path) -> None:
    with rented_servers(tmp_path / "network", 1) as (server,):
        environment = clean_environment() | workstation_variables(tmp_path / "network")
        subprocess.run((*SWARMCTL, "init", f"root@{server.address}"), env=environment, check=True)
        server.run(f"swarmctl network create --driver overlay builders && {BUILD}")

        parent = "/sys/fs/cgroup/system.slice/swarmbus-*-background"  # A sibling of the node and of containers.
        limits = server.run(f"cd {parent}; cat cpu.weight */memory.max */pids.max")
        assert limits.split() == ["1", str(128 << 20), "1024"]
        assert server.run(f"test -e /proc/swaps || echo 0; cat {parent}/*/memory.swap.max || :") == "0\n"
        assert set(server.attempt(f"cat {parent}/io*.weight").stdout.splitlines()) <= {b"default 1"}
        script = "echo 0 >/proc/self/oom_score_adj || cat /proc/self/oom_score_adj; findmnt -no SOURCE /cache"
        assert server.run(f"swarmctl exec build sh -c '{script}'").startswith("1000\n/dev/loop")

        assert server.attempt("swarmctl exec build dd if=/dev/zero of=/dev/null bs=300M count=1").returncode
        wait_until(lambda: "memory" in server.run("swarmctl service ps --no-trunc build"), "the build is killed", 60)
        assert server.attempt(f"test -e {parent}").returncode == 1
        wait_until(lambda: "shop.confined" in server.run("ls /var/lib/swarmbus/worker/build-caches"), "it has a cache")
        check_dockerfile_memory_limit(server)


def check_dockerfile_memory_limit(server: RentedServer) -> None:
    """Build with the server's own buildah. The first step fits in the limit, and the second doesn't."""
    steps = (["/busybox", "dd", "if=/dev/zero", "of=/dev/null", f"bs={size}M", "count=1"] for size in (10, 400))
    dockerfile = "FROM scratch\nCOPY busybox /\n" + "".join(f"RUN {json.dumps(each)}\n" for each in steps)
    server.run("mkdir blog && cat >blog/busybox && chmod +x blog/busybox", BUSYBOX.read_bytes())
    server.run("cat >blog/Dockerfile && swarmctl app allow-dockerfile blog", dockerfile.encode())
    done = server.attempt("cd blog && swarmctl deploy --build cluster --build-memory 256m 2>&1")
    output = done.stdout.decode()
    assert done.returncode, output
    assert output.count("1+0 records out") == 1, output
    assert "--build-memory" in output, output
    wait_until(lambda: server.attempt("pgrep 'buildah|busybox'").returncode == 1, "the build's processes exit", 60)
