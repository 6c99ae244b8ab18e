"""The client API for the cluster object. There is exactly one, named ``default``."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from swarmbus.client.connection import ControlConnection
from swarmbus.client.crud import Kind
from swarmbus.kit.deprecation import old_names
from swarmbus.kit.messages import control, identity
from swarmbus.kit.model.cluster_specs import ClusterSpec, ExternalCa
from swarmbus.kit.model.objects import Cluster

DEFAULT = "default"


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

    async def update(self, ref: str, change: Callable[[ClusterSpec], ClusterSpec]) -> Cluster:
        """Update the cluster's spec. ``change`` is called again after a concurrent write.

        >>> from msgspec.structs import replace
        >>> await client.clusters.update("default", lambda spec: replace(spec, auto_lock_managers=True))  # doctest: +SKIP
        """

        def build_request(cluster: Cluster) -> control.UpdateClusterRequest:
            return control.UpdateClusterRequest(version=cluster.meta.version, spec=change(cluster.spec))

        return await self._all.update(ref, control.UPDATE_CLUSTER, build_request)

    async def put(
        self, version: int, spec: ClusterSpec, *, rotate_worker: bool = False, rotate_manager: bool = False
    ) -> Cluster:
        """Replace the spec that was read at ``version``, and optionally rotate the join tokens. Raises Conflict."""
        request = control.UpdateClusterRequest(
            version=version, spec=spec, rotate_worker_token=rotate_worker, rotate_manager_token=rotate_manager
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
        self, ref: str = DEFAULT, *, certificate: bytes = b"", key: bytes = b"", signers: tuple[ExternalCa, ...] = ()
    ) -> Cluster:
        """Start a rotation to the given root certificate (PEM), or to a generated one. Every node renews its
        certificate.

        If you omit the key, ``signers`` must list the external CAs that hold it.
        """

        def set_new_root_ca(spec: ClusterSpec) -> ClusterSpec:
            force = spec.ca.force_rotate if certificate else spec.ca.force_rotate + 1
            ca = replace(
                spec.ca, signing_ca_cert=certificate, signing_ca_key=key, force_rotate=force, external_cas=signers
            )
            return replace(spec, ca=ca)

        return await self.update(ref, set_new_root_ca)

    async def abort_root_rotation(self, ref: str = DEFAULT) -> Cluster:
        """Abort a root rotation and keep the current root."""
        root = (await self.get(ref)).root_ca.ca_cert
        return await self.update(
            ref, lambda spec: replace(spec, ca=replace(spec.ca, signing_ca_cert=root, signing_ca_key=b""))
        )

    @old_names(lives_s="ttl_s")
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
