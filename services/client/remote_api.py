"""Connects to a cluster through any manager's remote API, with a user's credential.

The ``connection`` module uses this module when a client is given a credential file instead of a control socket.

Invariants:

- A manager that is down or partitioned causes only a short delay.
- A connection is returned only after the manager has proven that it belongs to the credential's cluster.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from swarmbus.client.credential import managers_among, read_credential, save_credential
from swarmbus.kit.bus.api import Bus
from swarmbus.kit.bus.connection import Connection
from swarmbus.kit.bus.identity import Identity
from swarmbus.kit.bus.join_endpoint import fetch_join_info
from swarmbus.kit.bus.node_key import derive_key_pair
from swarmbus.kit.bus.ports import derive_node_ports, get_remote_address
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.errors import Distrusted, InvalidArgument, SwarmError, Unauthenticated, Unavailable, get_hints
from swarmbus.kit.messages import control
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.tokens import compute_root_ca_digest
from swarmbus.kit.model.security.users import format_expiry
from swarmbus.kit.model.states import Role
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.tasks import TaskOwner
from swarmbus.kit.runtime.text_files import read_file

NEXT_MANAGER_DELAY_S = 1.0
"""If a manager hasn't responded within this time, the next one is tried in parallel."""
RESPONSE_TIMEOUT_S = 5.0
MANAGER_REFRESH_S = 600.0
"""The interval between refreshes of the manager list."""
NEW_CREDENTIAL_HINT = "ask an admin for a new credential (`swarmctl user renew` or `swarmctl user create`)"


class RemoteApi:
    def __init__(self, file: str, clock: Clock) -> None:
        """Read the credential file. Raises InvalidArgument if the file doesn't contain a credential."""
        self.file = Path(file)
        self._clock = clock
        try:
            self.credential = read_credential(read_file(file), file)
        except OSError as error:
            raise InvalidArgument.at(file, f"cannot be read: {error.strerror}") from None
        self.through = ""
        """The address of the manager that responded most recently."""

    async def dial(self, bus: Bus, timeout_s: float) -> Connection:
        """Return a connection to the first manager that responds.

        Raises Unauthenticated if the cluster doesn't know this user, or Unavailable with the error from each manager.
        """
        credential = self.credential
        if self._clock.wall() >= credential.ends_at:
            expired = f"the credential for {credential.user} expired on {format_expiry(credential.ends_at)}"
            raise Unauthenticated(
                f"{expired} (this host's clock shows {format_expiry(self._clock.wall())}): {NEW_CREDENTIAL_HINT}"
            )
        bus.set_identity(Identity.joining(credential.roots, derive_key_pair(credential.secret)))
        deadline = self._clock.monotonic() + timeout_s
        back_off = BackOff()
        while True:
            found = await self._connect_to_any(bus)
            if not isinstance(found, SwarmError):
                return found
            if isinstance(found, Unauthenticated) or not found.is_answer or self._clock.monotonic() >= deadline:
                raise found
            await back_off.wait()  # A manager responded but has no leader yet, so wait and retry.

    async def switch_cluster(self, bus: Bus, address: str, ca_digest: str) -> None:
        """Point the credential file at the cluster that has replaced its own, as after a recovery.

        The file changes only if that cluster has the CA with this digest, and accepts the user's key.
        """
        info = await fetch_join_info(bus, derive_node_ports(address, path="ADDRESS").join)
        if compute_root_ca_digest(info.roots) != ca_digest:
            raise Unauthenticated(f"the CA of the cluster at {address} has another digest: check both with an admin")
        # A recent refresh time keeps the connection from writing the file.
        self.credential = replace(
            self.credential, roots=info.roots, managers=info.managers, learnt_at=self._clock.wall()
        )
        connection = await self.dial(bus, RESPONSE_TIMEOUT_S)
        try:
            reply = await connection.call(control.GET_CLUSTER, control.GetRequest(ref="", stale=True))
        finally:
            await connection.close()
        self.credential = replace(self.credential, cluster_id=reply.cluster.id, learnt_at=0.0)
        save_credential(self.credential, self.file)

    async def _connect_to_any(self, bus: Bus) -> Connection | SwarmError:
        """Try the managers with staggered starts, and return the first connection."""
        waiting = sorted(self.credential.managers, key=lambda peer: peer.addr != self.through)
        trying: set[asyncio.Task[Connection | SwarmError]] = set()
        errors: list[SwarmError] = []
        async with TaskOwner("managers") as owner:
            while waiting or trying:
                if waiting:
                    peer = waiting.pop(0)
                    trying.add(owner.spawn(peer.addr, self._try_connect_to_manager(bus, peer)))
                timeout_s = NEXT_MANAGER_DELAY_S if waiting else None
                done, trying = await asyncio.wait(trying, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                for each in done:
                    found = each.result()
                    if not isinstance(found, SwarmError):
                        return found
                    errors.append(found)
        for error in errors:
            if isinstance(error, Unauthenticated):
                # Report an authentication error only after trying every manager. Some managers may not have a new user
                # yet.
                return error
        unavailable = Unavailable(
            "cannot reach any manager: " + ("; ".join(map(str, errors)) or "the credential lists no managers")
        )
        unavailable.is_answer = any(error.is_answer for error in errors)
        for hint in dict.fromkeys(*get_hints(error) for error in errors):
            unavailable.add_note(hint)
        return unavailable

    async def _try_connect_to_manager(self, bus: Bus, peer: ManagerPeer) -> Connection | SwarmError:
        """Connect to one manager.

        Authentication errors are returned unchanged, and all other failures as Unavailable.
        """
        try:
            address = get_remote_address(peer)
            connection = await bus.dial(address, timeout_s=RESPONSE_TIMEOUT_S)
        except Distrusted as error:
            return Unavailable(f"{peer.addr}: {error} (this host's clock shows {format_expiry(self._clock.wall())})")
        except Unauthenticated as error:
            if error.is_answer:
                return error
            return Unauthenticated(
                f"{peer.addr} does not recognize the key of user {self.credential.user}: {NEW_CREDENTIAL_HINT}"
            )
        except SwarmError as error:
            return _unavailable_error(peer, error)
        try:
            await connection.call(control.VERSION, Empty(), timeout_s=RESPONSE_TIMEOUT_S)
            await self._refresh_managers(connection)
        except Unauthenticated:
            await connection.close()
            return Unavailable(f"{peer.addr}: this manager's version does not support users")
        except SwarmError as error:
            await connection.close()
            return _unavailable_error(peer, error)
        except asyncio.CancelledError:
            await connection.close()
            raise
        self.through = peer.addr
        return connection

    async def _refresh_managers(self, connection: Connection) -> None:
        """Periodically refresh the list of managers and the root certificates, and save them to the credential file."""
        now = self._clock.wall()
        if 0 <= now - self.credential.learnt_at < MANAGER_REFRESH_S:
            return
        request = control.ListRequest(filters=control.Filters(roles=(Role.MANAGER,)), stale=True)
        nodes = (await connection.call(control.LIST_NODES, request, timeout_s=RESPONSE_TIMEOUT_S)).nodes
        cluster = (
            await connection.call(
                control.GET_CLUSTER, control.GetRequest(ref="", stale=True), timeout_s=RESPONSE_TIMEOUT_S
            )
        ).cluster
        managers = managers_among(nodes)
        if managers and cluster.root_ca.ca_cert:
            roots = cluster.root_ca.ca_cert
            with suppress(SwarmError):  # An admin can change the role and stacks, which the file has only for display.
                caller = await connection.call(control.WHOAMI, Empty(), timeout_s=RESPONSE_TIMEOUT_S)
                self.credential = replace(self.credential, role=caller.role, stacks=caller.stacks)
            self.credential = replace(self.credential, managers=managers, roots=roots, learnt_at=now)
            with suppress(OSError):  # Ignore write errors, because the file may be in a read-only location.
                if self.file.stat().st_uid == os.geteuid():
                    save_credential(self.credential, self.file)


def _unavailable_error(peer: ManagerPeer, error: SwarmError) -> Unavailable:
    unavailable = Unavailable(f"{peer.addr}: {error}")
    unavailable.is_answer = error.is_answer
    if not error.is_answer:
        unavailable.add_note(
            "allow this host through the managers' firewall; if clients reach the managers at other addresses, start "
            "them with --advertise-remote-api"
        )
    return unavailable
