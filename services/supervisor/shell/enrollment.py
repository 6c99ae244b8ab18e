"""Obtains the node's identity: from disk, from the local ca process, or from a manager with a join token.

Nothing is written until it has been verified, so a failed join leaves the certificates directory unchanged.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from swarmbus.kit.bus.api import LocalAddress, RemoteAddress
from swarmbus.kit.bus.identity import (
    CERTIFICATE_FILE,
    ROOTS_FILE,
    Identity,
    load_identity,
    look_at_identity,
    save_key_and_certificate,
    save_root_certificates,
)
from swarmbus.kit.bus.join_endpoint import fetch_join_info
from swarmbus.kit.bus.node_key import KEY_FILE, NodeKey, generate_key, is_key_file_encrypted, save_key
from swarmbus.kit.bus.ports import derive_node_ports, parse_address
from swarmbus.kit.bus.zmq import ZmqBus
from swarmbus.kit.errors import DataLoss, DeadlineExceeded, InvalidArgument, SwarmError, Unauthenticated, Unavailable
from swarmbus.kit.messages import identity as messages
from swarmbus.kit.messages.identity import Issued, JoinInfo
from swarmbus.kit.messages.method import MANAGER, Call
from swarmbus.kit.model.backoff import back_off_s
from swarmbus.kit.model.ids import ClusterId, NodeId
from swarmbus.kit.model.objects import ManagerPeer
from swarmbus.kit.model.security.tokens import compute_root_ca_digest, parse_token
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.value import Value
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.ids import IdSource
from swarmbus.kit.runtime.log import Log
from swarmbus.supervisor.core.identity import ExistingStateFiles

ATTEMPTS_MAX = 8
BACK_OFF_FIRST_S = 0.1
BACK_OFF_MAX_S = 3.0
"""With these backoff settings, all join attempts together take about 10 seconds, as in SwarmKit."""
_ROOT_MISMATCH_CAUSES = "this is a different cluster, its root was rotated, or the connection is being intercepted"
ROOT_KEY_FILE = "swarm-root-ca.key"
FORMER_ROOTS_FILE = "swarm-former-roots.txt"
FORMER_ROOTS_MAX = 100
"""The maximum number of digests of former root certificates to keep. The oldest are dropped first."""


_UNREACHABLE_ERRORS = (Unavailable, DeadlineExceeded)


class NodeEnrollment:
    def __init__(
        self,
        directory: Path,
        bus: ZmqBus,
        *,
        ids: IdSource,
        rng: random.Random,
        unlock_keys: Callable[[], tuple[bytes, ...]],
    ) -> None:
        """``unlock_keys`` returns the keys that encrypt this node's key while it is a manager, newest first."""
        self._directory = directory
        self._bus = bus
        self._ids = ids
        self._rng = rng
        self._unlock_keys = unlock_keys
        self._log = Log("enrolment")

    def scan_identity_files(self, *, has_store: bool) -> ExistingStateFiles:
        """Report which identity files exist. A certificate whose replacement was interrupted counts as present."""
        roots = self._read_file_or_empty(ROOTS_FILE)
        key = self._file_exists(KEY_FILE)
        return ExistingStateFiles(
            root_certificate=bool(roots),
            root_key=self._file_exists(ROOT_KEY_FILE),
            node_certificate=self._file_exists(CERTIFICATE_FILE) or (key and self._file_exists(f".{CERTIFICATE_FILE}")),
            node_key=key,
            store=has_store,
            root_digest=compute_root_ca_digest(roots) if roots else "",
            former_digests=frozenset(self._read_file_or_empty(FORMER_ROOTS_FILE).decode(errors="replace").split()),
        )

    def load_public_identity(self) -> Identity:
        """Load the identity on disk, omitting the key if it is encrypted.

        Raises DataLoss if the identity is corrupt.
        """
        return (
            look_at_identity(self._directory) if is_key_file_encrypted(self.key_file) else self.load_stored_identity()
        )

    def load_stored_identity(self) -> Identity:
        """Load the identity on disk. Raises DataLoss if it is corrupt."""
        identity = load_identity(self._directory, unlock_keys=self._unlock_keys())
        if identity.role != MANAGER and is_key_file_encrypted(self.key_file):
            # Finish an interrupted demotion by storing the key unencrypted, because only managers encrypt it.
            self.store_key(identity, ())
        return identity

    @property
    def key_file(self) -> Path:
        return self._directory / KEY_FILE

    def store_key(self, identity: Identity, unlock_keys: tuple[bytes, ...]) -> None:
        """Save the node's key, encrypted with these unlock keys, or unencrypted if there are none."""
        save_key(self.key_file, identity.key, unlock_keys)

    async def bootstrap_cluster(self, ca_socket: str) -> Identity:
        """Bootstrap a cluster with the local ca process, which issues this node's certificate as the first manager."""
        key = generate_key()
        connection = await self._bus.dial(LocalAddress(path=ca_socket))
        try:
            issued = await connection.call(
                messages.BOOTSTRAP,
                messages.Bootstrap(
                    public_key=key.public,
                    node_id=NodeId(self._ids.new("node")),
                    cluster_id=ClusterId(self._ids.new("cluster")),
                ),
            )
        finally:
            await connection.close()
        return self._store_identity(key, issued, issued.roots)

    async def join(
        self, *, token: str, addresses: tuple[str, ...], availability: Availability, remote_addr: str
    ) -> tuple[Identity, tuple[ManagerPeer, ...]]:
        """Join the cluster at these addresses. Return the node's identity and the cluster's managers.

        Raises Unauthenticated if the root doesn't match the token, InvalidArgument if the token is invalid or was
        rotated, and Unavailable if no manager responds within the retries.
        """
        parsed = parse_token(token)
        key = generate_key()
        request = messages.IssueRequest(
            token=str(parsed), availability=availability, request_id=self._ids.new("request"), remote_addr=remote_addr
        )

        async def join_via_address(address: str) -> tuple[Identity, tuple[ManagerPeer, ...]]:
            reply = await self._query_join_endpoint(address)
            if compute_root_ca_digest(reply.roots) != parsed.digest:
                raise Unauthenticated(
                    f"the root certificate at {address} does not match the join token: {_ROOT_MISMATCH_CAUSES}"
                )
            self._bus.set_identity(Identity.joining(reply.roots, key))
            issued = await self._try_each_manager(
                reply.managers, lambda peer: self._call_manager(peer, messages.ISSUE, request)
            )
            return self._store_identity(key, issued, reply.roots), reply.managers

        problem: SwarmError | None = None
        for attempt in range(ATTEMPTS_MAX):
            try:
                return await self._try_each_manager(addresses, join_via_address)
            except (Unavailable, DeadlineExceeded) as error:
                problem = error
                self._log.info("no manager responded", attempt=attempt + 1, cause=str(error))
            delay_s = back_off_s(attempt + 1, first_s=BACK_OFF_FIRST_S, max_s=BACK_OFF_MAX_S)
            await asyncio.sleep(delay_s * (0.5 + self._rng.random() / 2))
        raise Unavailable(f"no manager responded at {', '.join(addresses)}: {problem}")

    async def renew_certificate(
        self, current: Identity, managers: tuple[ManagerPeer, ...], *, remote_addr: str, expired: bool
    ) -> Identity:
        """Request a new certificate for the same key from any manager. Its role is the node's observed role.

        If the certificate is ``expired``, the node authenticates with its key alone.
        """

        def send_renewal_request(peer: ManagerPeer) -> Awaitable[Issued]:
            if expired:
                return self._call_manager(
                    peer, messages.RETURN, messages.ReturnRequest(remote_addr=remote_addr), returning=True
                )
            return self._call_manager(peer, messages.RENEW, messages.RenewRequest(remote_addr=remote_addr))

        issued = await self._try_each_manager(managers, send_renewal_request, (*_UNREACHABLE_ERRORS, Unauthenticated))
        return self._store_identity(
            current.key, issued, _select_root_certificates(current.key, self._read_file_or_empty(ROOTS_FILE), issued)
        )

    async def report_installed_certificate(
        self, identity: Identity, managers: tuple[ManagerPeer, ...], *, remote_addr: str
    ) -> None:
        """Report the certificate in use and the node's address. Raises a manager's error if none accepts the report."""
        request = messages.InstalledRequest(issuer=identity.issuer, remote_addr=remote_addr)
        await self._try_each_manager(
            managers, lambda peer: self._call_manager(peer, messages.INSTALLED, request), (SwarmError,)
        )

    async def fetch_verified_roots(self, identity: Identity, managers: tuple[ManagerPeer, ...]) -> bytes:
        """Fetch the current root certificates from the managers' join endpoints. Return empty bytes if none are new and
        valid.

        A join endpoint isn't authenticated. Its root is therefore trusted only if this node's certificate, which the
        cluster issued, chains to it. A bundle is rejected, because an attacker could have added a root to it. A
        rotation always ends with one root.
        """
        for peer in managers:
            try:
                roots = (await self._query_join_endpoint(peer.addr)).roots
                if roots != identity.roots and roots.count(b"-----BEGIN") == 1:
                    return Identity(identity.key, identity.certificate, roots).roots
            except SwarmError as error:
                self._log.info("root certificates from manager not accepted", addr=peer.addr, cause=str(error))
        return b""

    async def discover_managers(self, addresses: tuple[str, ...]) -> tuple[ManagerPeer, ...]:
        """Fetch the list of managers from join endpoints. The dialer later verifies that they belong to the cluster."""
        try:
            return (await self._try_each_manager(addresses, self._query_join_endpoint, (SwarmError,))).managers
        except SwarmError:
            return ()

    async def _query_join_endpoint(self, address: str) -> JoinInfo:
        endpoint = derive_node_ports(address).join
        try:
            return await fetch_join_info(self._bus, endpoint)
        except InvalidArgument:
            raise Unavailable(f"the server at {endpoint} is not a manager's join endpoint") from None

    async def _try_each_manager[ManagerT: str | ManagerPeer, ResultT](
        self,
        managers: Iterable[ManagerT],
        send: Callable[[ManagerT], Awaitable[ResultT]],
        retryable: tuple[type[SwarmError], ...] = _UNREACHABLE_ERRORS,
    ) -> ResultT:
        """Try each manager until one responds, moving to the next one after a ``retryable`` error.

        If all fail, raise the last error. An authentication error is raised only if all managers return one, because
        another manager may have newer state.
        """
        problem: SwarmError | None = None
        for manager in managers:
            try:
                return await send(manager)
            except retryable as error:
                addr = manager.addr if isinstance(manager, ManagerPeer) else manager
                self._log.debug("manager did not respond", addr=addr, cause=str(error))
                if isinstance(problem, Unauthenticated | None) or not isinstance(error, Unauthenticated):
                    problem = error
        raise problem or Unavailable("no manager is known: this node has no manager address")

    async def _call_manager[RequestT: Value, ResponseT: Value](
        self, peer: ManagerPeer, method: Call[RequestT, ResponseT], request: RequestT, *, returning: bool = False
    ) -> ResponseT:
        """Send a request to a manager.

        Set ``returning`` if this node's certificate has expired. The node then authenticates with its key alone, and
        also accepts managers whose certificates have expired.
        """
        host, port = parse_address(peer.addr)
        grace_s = math.inf if returning else 0.0
        address = RemoteAddress(
            host=host, port=port, certificate=peer.certificate, incognito=returning, grace_s=grace_s
        )
        connection = await self._bus.dial(address)
        try:
            return await connection.call(method, request)
        finally:
            await connection.close()

    def _store_identity(self, key: NodeKey, issued: Issued, roots: bytes) -> Identity:
        """Verify the issued certificate, and then save the identity."""
        identity = Identity(key, issued.certificate, roots)
        self.store_roots(roots)
        save_key_and_certificate(
            self._directory, key, issued.certificate, self._unlock_keys() if identity.role == MANAGER else ()
        )
        return identity

    def store_roots(self, roots: bytes) -> None:
        """Save these roots as trusted. The previous roots' digest is retained, because old join tokens refer to it."""
        before = self._read_file_or_empty(ROOTS_FILE)
        if before and before != roots:
            digests = [
                *self._read_file_or_empty(FORMER_ROOTS_FILE).decode(errors="replace").split(),
                compute_root_ca_digest(before),
            ]
            text = "".join(f"{digest}\n" for digest in digests[-FORMER_ROOTS_MAX:])
            write_atomic(self._directory / FORMER_ROOTS_FILE, text.encode(), mode=0o644)
        save_root_certificates(self._directory, roots)

    def _file_exists(self, name: str) -> bool:
        return (self._directory / name).exists()

    def _read_file_or_empty(self, name: str) -> bytes:
        path = self._directory / name
        return path.read_bytes() if path.exists() else b""


def _select_root_certificates(key: NodeKey, held: bytes, issued: Issued) -> bytes:
    """Return the root certificates to store with a newly issued certificate.

    These are the node's current roots if the certificate chains to them. Otherwise, the roots were rotated while this
    node was disconnected, and those in the response are used.
    """
    try:
        return Identity(key, issued.certificate, held).roots
    except DataLoss:
        return issued.roots
