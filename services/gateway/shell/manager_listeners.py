"""The manager-only parts of the gateway: the remote API, the join endpoint, and the proxy to the manager processes.

The gateway runs these parts only while its node is a manager.

Invariants:

- The join endpoint serves the current root certificates and list of managers.
- A removed node's connections are closed as soon as this gateway is notified of the removal.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from swarmbus.gateway.config import GatewaySettings
from swarmbus.gateway.core.authorization import calls
from swarmbus.gateway.shell.api_listeners import ApiRequestAuthorizer, find_stream_error
from swarmbus.gateway.shell.last_seen import LastSeenTracker
from swarmbus.gateway.shell.leadership import RaftLeaderTracker
from swarmbus.gateway.shell.manager_methods import FORWARDED_OWNERS
from swarmbus.gateway.shell.proxy import ApiProxy
from swarmbus.gateway.shell.users import UserAccountCache
from swarmbus.kit.bus.api import Caller, Listener
from swarmbus.kit.bus.identity import ROOTS_FILE
from swarmbus.kit.bus.join_endpoint import JoinEndpoint, open_join_endpoint
from swarmbus.kit.bus.reconnect import SharedConnection, make_local_dialer
from swarmbus.kit.bus.rpc import Table
from swarmbus.kit.lifecycle.app import AppDependencies
from swarmbus.kit.messages.control import VERSION
from swarmbus.kit.messages.identity import JoinInfo
from swarmbus.kit.messages.method import MANAGER, USER, Owner
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.tasks import TaskOwner

DRAIN_S = 1.0
"""The grace period for calls in progress when the remote API closes."""


class ManagerListeners:
    def __init__(self, settings: GatewaySettings, runtime: AppDependencies) -> None:
        self._settings = settings
        self._runtime = runtime
        self._revoked: frozenset[bytes] = frozenset()
        self._processes = {
            owner: SharedConnection(make_local_dialer(runtime.bus, settings.socket(owner.value)))
            for owner in sorted(FORWARDED_OWNERS)
        }
        self._leadership = RaftLeaderTracker(self._processes[Owner.RAFT], lambda: runtime.node.facts.managers)
        sessions = SharedConnection(make_local_dialer(runtime.bus, settings.socket(Owner.DISPATCHER.value)))
        self._proxy = ApiProxy(
            runtime.bus, runtime.clock, runtime.node.facts.node_id, self._processes, self._leadership, sessions=sessions
        )
        self._users = UserAccountCache(self._processes[Owner.RAFT], runtime.clock)
        facts = runtime.node.facts
        me = Caller(node_id=facts.node_id, role=MANAGER, cluster_id=facts.cluster_id)
        self._last_use = LastSeenTracker(self._proxy, runtime.clock, me)
        self._owner = TaskOwner("manager")
        self._listener: Listener | None = None
        self._join_endpoint: JoinEndpoint | None = None
        self._log = Log("doors")

    def create_request_authorizer(self, endpoint: calls.ListenerKind) -> ApiRequestAuthorizer:
        timeout_s = self._settings.request_timeout_s
        return ApiRequestAuthorizer(
            endpoint,
            self._build_authorization_state,
            self._proxy,
            self._runtime.clock,
            timeout_s,
            self._last_use.record,
        )

    def authenticate_user(self, peer: Caller) -> Caller:
        """Authenticate a peer that claims to be a user, and return its identity. Raises an error if it is denied."""
        if peer.role or peer.process != USER:
            return peer
        policy = self._build_authorization_state()
        identity = calls.Principal(role=USER, cluster_id=policy.me.cluster_id, public_key=peer.public_key)
        decision = calls.authorize_call(
            VERSION.name,
            VERSION.roles,
            listener=calls.ListenerKind.REMOTE,
            peer=identity,
            stamp=None,
            forwarded=False,
            policy=policy,
        )
        if isinstance(decision, calls.Denied):
            raise decision.error
        assert decision.user is not None, "the key belongs to a user"
        return replace(peer, node_id=f"user:{decision.user.name}", role=USER, cluster_id=identity.cluster_id)

    async def open(self, table: Table) -> None:
        """Open the remote API, with the methods in ``table``, and the join endpoint."""
        remote, join_address, _ = self._settings.ports
        self._owner.spawn("leadership", self._leadership.watch())
        self._owner.spawn("store", self._users.watch())
        self._owner.spawn("last-use", self._last_use.write_loop())
        self._listener = await self._runtime.bus.listen_remote(remote.host, remote.port, table)
        self._join_endpoint = await open_join_endpoint(self._runtime.bus, join_address, self._build_join_reply())
        for key in self._revoked:
            self._listener.revoke(key)
        self._owner.spawn("roles", self._disconnect_demoted(self._listener))
        self._owner.spawn("users", self._users.disconnect_revoked(self._listener, self._end_unauthorized_streams))
        self._log.info(
            "manager is listening for connections",
            remote_api=self._listener.endpoint,
            join_door=self._join_endpoint.endpoint,
        )

    def refresh_join_info(self) -> None:
        """Update the root certificates and managers that the join endpoint serves."""
        if self._join_endpoint is not None:
            self._join_endpoint.show(self._build_join_reply())

    def revoke_public_keys(self, keys: frozenset[bytes]) -> None:
        """Block all peers that use these public keys."""
        newly_revoked, self._revoked = keys - self._revoked, keys
        if self._listener is not None:
            for key in sorted(newly_revoked):
                self._listener.revoke(key)
                self._log.info("public key revoked, peers that use it are blocked", key=key.hex())

    async def _disconnect_demoted(self, listener: Listener) -> None:
        """Close the manager-only calls and streams of nodes that were demoted."""
        known: frozenset[str] = frozenset()
        while True:
            now = self._leadership.managers
            if now:
                for node_id in sorted(known - now):
                    listener.demote(node_id)
                    self._log.info("manager demoted", demoted=node_id)
            known = now or known
            await self._leadership.wait_for_status_change()

    async def failed(self) -> BaseException:
        return await self._owner.failed()

    async def close(self) -> None:
        """Close the listeners and the connections to other processes. Safe to call more than once."""
        if self._join_endpoint is not None:
            await self._join_endpoint.close()
        if self._listener is not None:
            await self._listener.close(drain_s=DRAIN_S)
        await self._owner.close()
        await self._proxy.close()
        for process in self._processes.values():
            await process.close()

    def _build_authorization_state(self) -> calls.AuthorizationState:
        facts = self._runtime.node.facts
        me = calls.Principal(node_id=facts.node_id, role=MANAGER, cluster_id=facts.cluster_id)
        return calls.AuthorizationState(
            me=me,
            revoked=self._revoked,
            managers=self._leadership.managers,
            users=self._users.by_key if self._leadership.leader else None,
            sessions=self._users.sessions,
            now=self._runtime.clock.wall(),
        )

    def _end_unauthorized_streams(self) -> None:
        policy = replace(self._build_authorization_state(), users=self._users.by_key)
        self._proxy.end_streams(lambda request: find_stream_error(request, policy))

    def _build_join_reply(self) -> JoinInfo:
        facts = self._runtime.node.facts
        return JoinInfo(roots=(Path(facts.certificates_dir) / ROOTS_FILE).read_bytes(), managers=facts.managers)
