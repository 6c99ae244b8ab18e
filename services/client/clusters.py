"""The client API for the cluster object. There is exactly one, named ``default``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.errors import DeadlineExceeded, FailedPrecondition
from swarmbus.kit.messages import control, identity
from swarmbus.kit.model.cluster_specs import ClusterSpec, ExternalCa
from swarmbus.kit.model.objects import Cluster

DEFAULT = "default"
ROTATION_START_TIMEOUT_S = 90.0
"""How long ``rotate_root`` waits for the leader to start a rotation, or to report why it can't."""
ROTATION_POLL_S = 0.2
_PENDING_HINT = "The leader keeps trying: check `swarmctl cluster inspect`, or run `swarmctl cluster rotate-ca --abort`"


class Clusters:
    """Reads and updates the cluster's settings, join tokens, and keys. Available as ``client.clusters``."""

    def __init__(self, connection: ControlConnection) -> None:
        self._connection = connection
        self._all = Kind(connection, control.GET_CLUSTER, lambda reply: reply.cluster)

    async def get(self, ref: str = DEFAULT, *, stale: bool = False) -> Cluster:
        """Return the cluster, without its private keys. The join tokens are in ``root_ca.join_tokens``. Raises
        NotFound.

        >>> token = (await client.clusters.get()).root_ca.join_tokens.worker  # doctest: +SKIP
        """
        return await self._all.get(ref, stale=stale)

    async def list(self, *, stale: bool = False) -> tuple[Cluster, ...]:
        """Return all clusters."""
        return (await self.get(stale=stale),)

    async def update(
        self, ref: str, change: Callable[[ClusterSpec], ClusterSpec], *, disable_autolock: bool = False
    ) -> Cluster:
        """Update the cluster's spec. ``change`` is called again after a concurrent write.

        A spec that disables autolock requires ``disable_autolock``.

        >>> from msgspec.structs import replace
        >>> await client.clusters.update("default", lambda spec: replace(spec, auto_lock_managers=True))  # doctest: +SKIP
        """

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            return control.UpdateClusterRequest(
                version=cluster.meta.version, spec=change(cluster.spec), disable_autolock=disable_autolock
            )

        return await self._all.update(ref, control.UPDATE_CLUSTER, build_request)

    async def put(
        self,
        version: int,
        spec: ClusterSpec,
        *,
        rotate_worker: bool = False,
        rotate_manager: bool = False,
        disable_autolock: bool = False,
    ) -> Cluster:
        """Replace the spec that was read at ``version``, and optionally rotate the join tokens. Raises Conflict."""
        request = control.UpdateClusterRequest(
            version=version,
            spec=spec,
            rotate_worker_token=rotate_worker,
            rotate_manager_token=rotate_manager,
            disable_autolock=disable_autolock,
        )
        return await self._all.put(DEFAULT, control.UPDATE_CLUSTER, request)

    async def unlock_key(self) -> str:
        """Return the managers' unlock key, or an empty string if autolock is disabled."""
        return (await self._connection.call(identity.UNLOCK_KEY, identity.UnlockKeyRequest())).unlock_key

    async def rotate_unlock_key(self, ref: str = DEFAULT) -> Cluster:
        """Rotate the managers' unlock key."""

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            return control.UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec, rotate_unlock_key=True)

        return await self._all.update(ref, control.UPDATE_CLUSTER, build_request)

    async def rotate_root(
        self,
        ref: str = DEFAULT,
        *,
        certificate: bytes = b"",
        key: bytes = b"",
        signers: tuple[ExternalCa, ...] = (),
        remove_external_ca: bool = False,
    ) -> Cluster:
        """Start a rotation to the given root certificate (PEM), or to a generated one. Every node renews its
        certificate. Raises FailedPrecondition if the rotation can't start.

        If you omit the key, ``signers`` must list the external CAs that hold it. A cluster with an external CA accepts
        another kind of root only with ``remove_external_ca``.
        """

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            root, ca = cluster.root_ca, cluster.spec.ca
            if root.intermediates and certificate.split() == root.ca_cert.split():
                raise FailedPrecondition(
                    "the certificate is already the cluster's root: create a new root on the external CA. To change "
                    "only the server, run `swarmctl cluster update --external-ca SIGNER`"
                )
            force = ca.force_rotate if certificate else max(ca.force_rotate, root.last_forced_rotation) + 1
            ca = replace(ca, signing_ca_cert=certificate, signing_ca_key=key, force_rotate=force, external_cas=signers)
            return control.UpdateClusterRequest(
                version=cluster.meta.version, spec=replace(cluster.spec, ca=ca), remove_external_ca=remove_external_ca
            )

        def has_started(cluster: Cluster) -> bool:
            root = cluster.root_ca.rotation or cluster.root_ca
            if not certificate:
                return cluster.root_ca.last_forced_rotation >= cluster.spec.ca.force_rotate
            return root.ca_cert == certificate and (bool(key or root.intermediates) or not signers)

        cluster = await self._all.update(ref, control.UPDATE_CLUSTER, build_request)
        try:
            async with asyncio.timeout(ROTATION_START_TIMEOUT_S):
                while not has_started(cluster):
                    if problem := cluster.root_ca.problem:
                        raise FailedPrecondition(f"the root CA rotation is blocked: {problem}. {_PENDING_HINT}")
                    await asyncio.sleep(ROTATION_POLL_S)
                    cluster = await self.get(ref)
        except TimeoutError:
            raise DeadlineExceeded(f"the root CA rotation has not started. {_PENDING_HINT}") from None
        return cluster

    async def abort_root_rotation(self, ref: str = DEFAULT) -> Cluster:
        """Abort a root rotation and keep the current root."""

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            root, ca = cluster.root_ca, cluster.spec.ca
            # Drop the signers that only the rotation needed. A root whose key is in the cluster needs none.
            signers = tuple(each for each in ca.external_cas if root.intermediates and each.serves_root(root.ca_cert))
            aborted = replace(ca, signing_ca_cert=root.ca_cert, signing_ca_key=b"", external_cas=signers)
            return control.UpdateClusterRequest(
                version=cluster.meta.version,
                spec=replace(cluster.spec, ca=aborted),
                remove_external_ca=bool(ca.external_cas and not signers),
            )

        return await self._all.update(ref, control.UPDATE_CLUSTER, build_request)

    async def rotate_tokens(
        self,
        ref: str = DEFAULT,
        *,
        worker: bool = False,
        manager: bool = False,
        ttl_s: float = 0.0,
        uses: int = 0,
    ) -> Cluster:
        """Rotate join tokens, which invalidates the old ones.

        The new tokens expire after ``ttl_s`` seconds or after ``uses`` nodes have joined. 0 means no limit.
        """

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            return control.UpdateClusterRequest(
                version=cluster.meta.version,
                spec=cluster.spec,
                rotate_worker_token=worker,
                rotate_manager_token=manager,
                token_lives_s=ttl_s,
                token_uses=uses,
            )

        return await self._all.update(ref, control.UPDATE_CLUSTER, build_request)
