"""Tests a user's connection to remote managers, over real encrypted connections on loopback."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from stat import S_IMODE

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.client.client import Client
from swarmbus.client.credential import Credential, read_credential, save_credential
from swarmbus.gateway.shell.api_listeners import open_to_users
from swarmbus.kit.bus.api import Caller, Context
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.join_endpoint import open_join_endpoint
from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.bus.ports import derive_node_ports
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import InvalidArgument, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages import control
from swarmbus.kit.messages.identity import JoinInfo
from swarmbus.kit.messages.method import USER, Empty
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import Cluster, ManagerPeer, Node, NodeCertificate, RootCa
from swarmbus.kit.model.security.tokens import compute_root_ca_digest
from swarmbus.kit.model.security.users import UserRole
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.state.transaction import build_update_op
from tests.support.fakes.control_server import ServedSocket
from tests.support.fakes.pki import CLUSTER, Authority
from tests.support.hosts.ports import free_remote_api
from tests.support.running import run_async

CLOCK = SystemClock()


class Managers:
    """Managers that recognize the user ana, together with that user's credential."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority()
        self.key = generate_key()
        self.file = directory / "prod.credential"
        self.peers: list[ManagerPeer] = []
        self.nodes: tuple[Node, ...] = ()
        self.called: list[str] = []
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Managers:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._stack.aclose()

    def known(self, peer: Caller) -> Caller:
        if peer.process != USER or peer.public_key != self.key.public:
            return peer
        return replace(peer, role=USER)

    async def listen(self, name: str, introduce: Callable[[Caller], Caller] | None = None) -> Identity:
        """Start another manager."""
        me = self.authority.manager(name)
        table = Table(introduce=introduce or self.known)

        async def version(context: Context, request: Empty) -> control.VersionReply:
            self.called.append(name)
            return control.VersionReply(version="1", protocol=1, node_id=NodeId(name), at=CLOCK.wall())

        async def nodes(context: Context, request: control.ListRequest) -> control.NodeList:
            return control.NodeList(nodes=self.nodes)

        async def cluster(context: Context, request: control.GetRequest) -> control.ClusterReply:
            roots = self.authority.pem
            return control.ClusterReply(cluster=Cluster(id=ClusterId(CLUSTER), root_ca=RootCa(ca_cert=roots)))

        table.on_call(open_to_users(control.VERSION), version)
        table.on_call(open_to_users(control.LIST_NODES), nodes)
        table.on_call(open_to_users(control.GET_CLUSTER), cluster)
        bus = ZmqBus(me, clock=SystemClock())
        self._stack.push_async_callback(bus.close)
        listener = await bus.listen_remote("127.0.0.1", 0, table)
        self.name(listener.endpoint, me)
        return me

    def name(self, addr: str, identity: Identity) -> None:
        """Add a manager to the credential."""
        peer = ManagerPeer(node_id=NodeId(identity.node_id), addr=addr, certificate=identity.certificate)
        self.peers.append(peer)

    async def version(self, **more: object) -> str:
        """Return the node ID of the manager that responds to the user."""
        credential = Credential(
            user="ana", role=UserRole.VIEWER, cluster_id=ClusterId(CLUSTER), ends_at=CLOCK.wall() + 1000, secret=self.key.secret,
            roots=self.authority.pem, managers=tuple(self.peers), learnt_at=CLOCK.wall(),
        )  # fmt: skip
        save_credential(replace(credential, **more), self.file)
        async with Client(self.file, timeout_s=2.0) as client:
            return (await client.version()).node_id


def test_client_skips_stopped_and_unresponsive_managers(tmp_path: Path) -> None:
    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            async with Managers(tmp_path) as managers:
                managers.name(free_remote_api(), managers.authority.manager("gone"))
                managers.name(f"127.0.0.1:{silent.getsockname()[1]}", managers.authority.manager("silent"))
                await managers.listen("m3")
                assert await managers.version() == "m3"

    run_async(scenario())


def test_client_fails_over_to_another_manager(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            await managers.listen("m1")
            await managers.version()
            async with Client(managers.file) as client:
                first = managers._stack.pop_all()
                await managers.listen("m2")
                client.remote.credential = replace(client.remote.credential, managers=tuple(managers.peers))
                await first.aclose()
                assert (await client.version()).node_id == "m2"

    run_async(scenario())


def test_client_discovers_current_managers_and_saves_them(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            me = await managers.listen("m1")
            managers.nodes = (
                Node(
                    id=NodeId("m9"), role=Role.MANAGER, remote_addr="10.0.0.9:4242",
                    certificate=NodeCertificate(certificate=me.certificate),
                ),
            )  # fmt: skip
            await managers.version(learnt_at=0.0)
            saved = read_credential(managers.file.read_bytes(), "file")
            assert [peer.addr for peer in saved.managers] == ["10.0.0.9:4242"]
            assert S_IMODE(managers.file.stat().st_mode) == 0o600

    run_async(scenario())


def rejecting(error: SwarmError) -> Callable[[Caller], Caller]:
    def introduce(peer: Caller) -> Caller:
        raise error

    return introduce


def test_credential_errors_are_explained(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            with pytest.raises(
                Unauthenticated, match=r"the credential for ana expired on .*clock shows .*: ask an admin"
            ):
                await managers.version(ends_at=CLOCK.wall() - 1)
            await managers.listen("old", lambda peer: peer)
            with pytest.raises(Unavailable, match="version does not support users"):
                await managers.version()
            with pytest.raises(Unavailable, match="is not signed by this cluster's root"):
                await managers.version(roots=Authority().pem)
            await managers.listen("m2", rejecting(Unauthenticated("no user has this key")))
            with pytest.raises(Unauthenticated, match="no user has this key"):
                await managers.version()

    run_async(scenario())
    (tmp_path / "x").write_text("{}")
    with pytest.raises(InvalidArgument, match="is not a valid credential"):
        Client(tmp_path / "x")


def test_error_includes_hint_when_no_manager_is_reachable(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            await managers.listen("m1")
            await managers._stack.pop_all().aclose()
            with pytest.raises(Unavailable, match="cannot reach any manager") as caught:
                await managers.version()
            assert "--advertise-remote-api" in caught.value.__notes__[0]

    run_async(scenario())


def test_client_retries_manager_without_leader(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            tries = iter([Unavailable("no leader"), Unavailable("no leader")])

            def introduce(peer: Caller) -> Caller:
                for error in tries:
                    raise error
                return managers.known(peer)

            await managers.listen("m1", introduce)
            assert await managers.version() == "m1"

    run_async(scenario())


def test_credential_creates_context_that_shows_its_user(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.delenv("SWARM_SOCKET", raising=False)
    saved = tmp_path / "config" / "swarmbus" / "prod.credential"

    async def run(*args: str) -> tuple[int, str, str]:
        code = await asyncio.to_thread(main, args)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    async def scenario() -> None:
        async with Managers(tmp_path) as managers:
            await managers.listen("m1")
            await managers.version(lasts_s=86400.0, ends_at=CLOCK.wall() + 7200)
            given = str(managers.file)
            assert (await run("context", "add", "prod"))[0] == CommandExitCode.USAGE
            assert (await run("context", "add", "prod", "ssh://m1", "--credential", given))[0] == CommandExitCode.USAGE
            assert (await run("context", "add", "prod", "--credential", "/dev/null"))[0] == CommandExitCode.USAGE
            assert (await run("context", "add", "prod", "--credential", given))[0] == CommandExitCode.OK
            assert S_IMODE(saved.stat().st_mode) == 0o600
            addr = managers.peers[0].addr
            assert f"prod *   ana (viewer) at {addr}, until" in (await run("context", "ls"))[1]
            code, _, stderr = await run("node", "ls")
            assert (code, stderr.splitlines()[0]) == (CommandExitCode.OK, f"prod, as ana (viewer), through {addr}")
            assert "the credential for ana expires in 1 hour; ask an admin" in stderr
            code, stderr, _ = await run("version")
            assert (code, "ID:                  m1" in stderr) == (CommandExitCode.OK, True)
            monkeypatch.setenv("SWARM_SOCKET", given)
            assert "as ana (viewer)" in (await run("node", "ls"))[2]
            monkeypatch.delenv("SWARM_SOCKET")
            assert (await run("context", "rm", "prod"))[0] == CommandExitCode.OK
            assert not saved.exists()

    run_async(scenario())


def test_context_update_needs_digest_of_new_ca_and_known_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    async def scenario() -> None:
        async with Managers(tmp_path) as lost, Managers(tmp_path) as new:
            await lost.listen("lost")
            await lost.version()
            await new.listen("new")
            address, bus, before = free_remote_api(), ZmqBus(clock=CLOCK), lost.file.read_bytes()
            new._stack.push_async_callback(bus.close)
            info = JoinInfo(roots=new.authority.pem, managers=tuple(new.peers))
            new._stack.push_async_callback((await open_join_endpoint(bus, derive_node_ports(address).join, info)).close)

            async def update(roots: bytes) -> int:
                arguments = (str(lost.file), address, "--ca-digest", compute_root_ca_digest(roots))
                return await asyncio.to_thread(main, ("context", "update", *arguments))

            assert await update(new.authority.pem) != CommandExitCode.OK
            new.key = lost.key
            assert await update(lost.authority.pem) != CommandExitCode.OK
            assert lost.file.read_bytes() == before
            assert await update(new.authority.pem) == CommandExitCode.OK
            async with Client(lost.file) as client:
                assert (await client.version()).node_id == "new"

    run_async(scenario())


def test_admin_creates_lists_and_removes_users(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    served = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", served.path)
    try:
        assert main(["user", "create", "ana", "--role", "viewer"]) == CommandExitCode.FAILED
        assert "no manager has an address" in capsys.readouterr().err
        reached = NodeCertificate(certificate=b"PEM")
        boss = replace(served.server.state.nodes[served.server.node], remote_addr="m1:4242", certificate=reached)
        served.call(lambda server: server.commit(build_update_op(boss)))
        assert main(["user", "create", "Ana", "--role", "viewer"]) == CommandExitCode.USAGE
        assert main(["user", "create", "ana", "--role", "king"]) == CommandExitCode.USAGE
        assert main(["user", "create", "ana", "--role", "viewer", "--ttl", "0s"]) == CommandExitCode.USAGE
        capsys.readouterr()
        assert main(["user", "create", "ana", "--role", "viewer", "--ttl", "2d"]) == CommandExitCode.OK
        captured = capsys.readouterr()
        credential = read_credential(captured.out.encode(), "output")
        assert (credential.user, credential.role, credential.lasts_s) == ("ana", UserRole.VIEWER, 172800.0)
        assert [peer.addr for peer in credential.managers] == ["m1:4242"]
        assert "Anyone with this credential can act as ana" in captured.err
        file = tmp_path / "bob.credential"
        create = ["user", "create", "bob", "--role", "viewer", "--output"]
        assert main([*create, str(tmp_path / "nowhere" / "file")]) == CommandExitCode.USAGE
        assert "bob" not in {each.name for each in served.server.state.resources.values()}, (
            "a user whose credential can't be saved must not be created"
        )
        file.touch(0o644)
        assert main([*create, str(file)]) == CommandExitCode.OK
        assert capsys.readouterr().out == ""
        assert (read_credential(file.read_bytes(), "file").user, file.stat().st_mode & 0o777) == ("bob", 0o600)
        assert main(["user", "rm", "bob"]) == CommandExitCode.OK
        assert main(["user", "ls"]) == CommandExitCode.OK
        assert re.search(r"ana +viewer +all +never +20\d\d-.* UTC", capsys.readouterr().out)
        assert main(["user", "rm", "ana", "bob"]) == CommandExitCode.NOT_FOUND
        assert "there is no user 'bob'" in capsys.readouterr().err
        assert not served.server.state.resources
    finally:
        served.close()
