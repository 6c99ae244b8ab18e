"""A child process for supervisor tests: the real lifecycle around an app whose behavior is set by a file.

Run it as ``python fake_child.py <name>``. ``<state>/behave/<name>`` can contain ``assert`` (violates an invariant at
startup), ``locked``, ``deaf`` (ignores requests to stop), or ``slow`` (never becomes ready). The fake gateway serves
the control socket like a real one, and the fake raft process follows a remote leader.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3]))

from swarmbus.kit.bus.api import Context
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.lifecycle.process import run_process
from swarmbus.kit.lifecycle.settings import ProcessSettings
from swarmbus.kit.messages import control
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Cluster, ManagerPeer


class FakeSettings(ProcessSettings, frozen=True, kw_only=True):
    """The settings of a fake child."""

    listen_control_api: str = ""


class FakeApp:
    """An app that does nothing, unless its behavior file specifies otherwise."""

    def __init__(self, settings: FakeSettings, runtime: AppDependencies) -> None:
        self._settings = settings
        self._runtime = runtime
        path = settings.state_dir / "behave" / runtime.process
        self._behavior = path.read_text() if path.exists() else ""

    async def start(self) -> None:
        """Start with the configured behavior."""
        assert self._behavior != "assert", "told to break"
        if self._behavior == "locked":
            raise FailedPrecondition("told to be locked")
        if self._behavior == "slow":
            await asyncio.Event().wait()
        if self._runtime.process == "gateway":
            table = Table(trusted=True)
            table.on_call(control.GET_CLUSTER, self._cluster)
            await self._runtime.bus.listen_local(self._settings.listen_control_api, table)
        if self._runtime.process == "raft":
            from tests.support.fakes.one_member_store import OneMemberStore  # The other children start faster.

            store = OneMemberStore()
            store.follow_leader(ManagerPeer(node_id=NodeId("another"), addr="127.0.0.1:1"))
            await store.open(self._runtime.bus, self._settings.socket("raft"))

    async def serve(self) -> None:
        """Wait."""
        if self._behavior == "deaf":
            asyncio.get_running_loop().remove_signal_handler(signal.SIGTERM)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        (self._settings.state_dir / f"serves-{self._runtime.process}").touch()
        await asyncio.Event().wait()

    async def stop(self) -> None:
        """Create a marker file that shows that the process stopped gracefully."""
        (self._settings.state_dir / f"stopped-{self._runtime.process}").touch()

    async def _cluster(self, context: Context, request: control.GetRequest) -> control.ClusterReply:
        return control.ClusterReply(cluster=Cluster(id=self._runtime.node.facts.cluster_id))


if __name__ == "__main__":
    run_process(sys.argv[1], FakeSettings, FakeApp)
