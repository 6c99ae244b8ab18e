"""Tests the node's mesh certificate with a temporarily full disk and with a wrong clock."""

from __future__ import annotations

import asyncio
from pathlib import Path

from swarmbus.gateway.plane.messages import MeshIdentity
from swarmbus.gateway.shell.mesh_certificate import MeshCertificate
from swarmbus.kit.errors import Unavailable
from swarmbus.kit.messages.identity import IssuedTls
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.tasks import TaskOwner
from tests.support.running import run_async


class Ca:
    """A fake CA that issues every requested certificate."""

    def __init__(self, lasts_s: float = 3600.0) -> None:
        self.requested = asyncio.Event()
        self.request_count = 0
        self._lasts_s = lasts_s

    async def wait_for_connection(self) -> Ca:
        return self

    async def call(self, *request: object) -> IssuedTls:
        self.requested.set()
        self.request_count += 1
        return IssuedTls(certificate=b"certificate", roots=b"roots", not_after=SystemClock().wall() + self._lasts_s)


def test_mesh_certificate_is_requested_again_when_write_fails(tmp_path: Path) -> None:
    run_dir, installed = tmp_path / "run", asyncio.Event()

    async def scenario() -> None:
        ca = Ca()
        mesh = MeshCertificate(run_dir, "cluster", SystemClock(), lambda identity: installed.set())
        async with TaskOwner("test") as owner:
            renewal_task = owner.spawn("mesh", mesh.run_renewal_loop(ca))
            await ca.requested.wait()
            await asyncio.sleep(0)
            assert not renewal_task.done()
            run_dir.mkdir()
            await installed.wait()

    run_async(scenario(), timeout_s=20.0)


def test_mesh_certificate_renewal_is_rate_limited_when_clock_is_ahead(tmp_path: Path) -> None:
    async def scenario() -> None:
        ca = Ca(lasts_s=-3600.0)
        mesh = MeshCertificate(tmp_path, "cluster", SystemClock(), lambda identity: None)
        async with TaskOwner("test") as owner:
            owner.spawn("mesh", mesh.run_renewal_loop(ca))
            for _ in range(100):
                await asyncio.sleep(0)
            assert ca.request_count == 1

    run_async(scenario(), timeout_s=20.0)


def test_stored_certificate_is_used_while_ca_is_unavailable(tmp_path: Path) -> None:
    class UnavailableCa(Ca):
        async def call(self, *request: object) -> IssuedTls:
            self.requested.set()
            raise Unavailable("no leader")

    async def run_gateway(ca: Ca) -> list[MeshIdentity]:
        installed: list[MeshIdentity] = []
        mesh = MeshCertificate(tmp_path, "cluster", SystemClock(), installed.append)
        async with TaskOwner("test") as owner:
            owner.spawn("mesh", mesh.run_renewal_loop(ca))
            await ca.requested.wait()
        return installed

    async def scenario() -> None:
        assert await run_gateway(UnavailableCa()) == []
        (issued,) = await run_gateway(Ca())
        assert await run_gateway(UnavailableCa()) == [issued]
        assert (tmp_path / "mesh.key").stat().st_mode & 0o777 == 0o600

    run_async(scenario(), timeout_s=20.0)
