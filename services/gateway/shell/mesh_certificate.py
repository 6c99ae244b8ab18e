"""Obtains and renews the TLS certificate that this node uses for connections to and from other gateways.

The cluster's CA issues the certificate, and it is renewed well before it expires. Renewal runs in the background in the
gateway process, unless the data plane is replaced by a substitute.

Invariants:

- The private key never leaves the node, and only its owner can read the file.
- An unavailable CA has no effect while the current certificate is valid. That includes the certificate of an earlier
  gateway, which a new data plane worker uses until it is renewed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from swarmbus.gateway.plane.messages import MeshIdentity
from swarmbus.kit.bus.reconnect import BackOff
from swarmbus.kit.bus.session import ManagerLink
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.messages import identity
from swarmbus.kit.model.security.certificates import encode_private_key_pem, encode_public_key_der
from swarmbus.kit.runtime.clock import Clock
from swarmbus.kit.runtime.files import write_atomic
from swarmbus.kit.runtime.log import Log
from swarmbus.kit.runtime.notifier import wait_at_most

RENEW_AT = 0.5
"""The fraction of a certificate's lifetime after which it is renewed."""
RENEW_INTERVAL_MIN_S = 60.0
"""The minimum time between renewals.

Without it, a node whose clock is so far ahead that new certificates appear expired would renew continuously.
"""
RENEW_INTERVAL_MAX_S = 24 * 3600.0


class MeshCertificate:
    def __init__(
        self, run_dir: Path, cluster_id: str, clock: Clock, set_identity: Callable[[MeshIdentity], None]
    ) -> None:
        """``set_identity`` is called with the stored certificate, if any, and with each new one."""
        self._files = tuple(run_dir / name for name in ("mesh-roots.crt", "mesh.crt", "mesh.key"))
        roots, certificate, key = map(str, self._files)
        self._identity = MeshIdentity(roots, certificate, key, cluster_id)
        self._clock = clock
        self._set_identity = set_identity
        self._renewal_requested = asyncio.Event()
        self._log = Log("mesh")

    def request_renewal(self) -> None:
        """Request a new certificate soon, because the root certificates or the node's role may have changed."""
        self._renewal_requested.set()

    async def run_renewal_loop(self, link: ManagerLink) -> None:
        if all(file.exists() for file in self._files):
            self._set_identity(self._identity)
        back_off = BackOff()
        while True:
            self._renewal_requested.clear()
            try:
                lifetime_s = await self._obtain_and_install(link)
            except (SwarmError, OSError) as error:  # OSError is raised if the disk is full, for example.
                self._log.debug("failed to obtain the routing mesh certificate", cause=str(error))
                await back_off.wait()
                continue
            back_off.reset()
            await wait_at_most(
                max(RENEW_INTERVAL_MIN_S, min(RENEW_INTERVAL_MAX_S, lifetime_s * RENEW_AT)), self._renewal_requested
            )

    async def _obtain_and_install(self, link: ManagerLink) -> float:
        """Obtain and install a new certificate. Return its remaining lifetime in seconds."""
        key = ec.generate_private_key(ec.SECP256R1())
        public = encode_public_key_der(key)
        connection = await link.wait_for_connection()
        issued = await connection.call(identity.ISSUE_TLS, identity.IssueTlsRequest(public_key=public))
        private = encode_private_key_pem(key)
        for file, content in zip(self._files, (issued.roots, issued.certificate, private), strict=True):
            write_atomic(file, content, mode=0o600)
        self._set_identity(self._identity)
        self._log.info("routing mesh certificate issued", not_after=issued.not_after)
        return issued.not_after - self._clock.wall()
