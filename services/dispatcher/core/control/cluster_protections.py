"""Keeps a cluster update from removing autolock or an external CA as a side effect.

A client replaces the whole spec, so a missing protection may be only an omission. Its removal needs a field of the
request.
"""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import UpdateClusterRequest
from swarmbus.kit.model.cluster_specs import CaConfig, ExternalCa
from swarmbus.kit.model.objects import Cluster
from swarmbus.kit.state.redaction import HIDDEN

_EXTERNAL_CA_HINT = (
    "to keep it, create a new root on the external CA, and run `swarmctl cluster rotate-ca --ca-cert FILE "
    "--external-ca SIGNER`. To store the root key in the cluster, run `swarmctl cluster rotate-ca --remove-external-ca`"
)


def check_autolock(cluster: Cluster, request: UpdateClusterRequest) -> None:
    if cluster.spec.auto_lock_managers and not (request.spec.auto_lock_managers or request.disable_autolock):
        raise FailedPrecondition(
            "the update would disable autolock: to do that, run `swarmctl cluster update --autolock=false` with the "
            "cluster's version of swarmctl, or pass disable_autolock=True in Python"
        )


def requests_rotation(cluster: Cluster, wanted: CaConfig) -> bool:
    """Return whether an update starts or aborts a root rotation."""
    return bool(wanted.signing_ca_cert or wanted.signing_ca_key) or wanted.force_rotate > cluster.spec.ca.force_rotate


def resolve_ca_config(cluster: Cluster, request: UpdateClusterRequest) -> CaConfig:
    """Return the CA settings to store. Raises FailedPrecondition if they drop an external CA implicitly."""
    stored, root, wanted = cluster.spec.ca, cluster.root_ca, request.spec.ca
    signers = tuple(_keep_auth_key(signer, stored.external_cas) for signer in wanted.external_cas)
    has_new_key = False
    if not requests_rotation(cluster, wanted):
        wanted = replace(wanted, force_rotate=stored.force_rotate)
        # Clients read these fields redacted. Storing them empty would cancel a rotation that waits for its signer.
        if _is_rotation_pending(cluster):
            wanted = replace(wanted, signing_ca_cert=stored.signing_ca_cert, signing_ca_key=stored.signing_ca_key)
    elif not wanted.signing_ca_cert:
        has_new_key = True
    else:
        wanted = replace(wanted, force_rotate=stored.force_rotate)
        is_new_root = wanted.signing_ca_cert != root.ca_cert
        has_new_key = is_new_root and bool(wanted.signing_ca_key)
        if is_new_root and not has_new_key and root.intermediates:
            # The current root needs its signers until the rotation completes, and after an abort.
            current = (each for each in stored.external_cas if each.serves_root(root.ca_cert))
            signers += tuple(each for each in current if each not in signers)
    uses_external_ca = bool(stored.external_cas or (root.rotation or root).intermediates)
    if uses_external_ca and (has_new_key or (stored.external_cas and not signers)):
        if not request.remove_external_ca:
            raise FailedPrecondition(f"the change would remove the cluster's external CA: {_EXTERNAL_CA_HINT}")
        signers = ()
    return replace(wanted, external_cas=signers)


def _is_rotation_pending(cluster: Cluster) -> bool:
    """Return whether the spec names a root certificate that the CA hasn't acted on yet."""
    ca, root = cluster.spec.ca, cluster.root_ca
    if ca.signing_ca_cert != root.ca_cert:
        return root.rotation is None or ca.signing_ca_cert != root.rotation.ca_cert
    has_signer = any(signer.ca_cert.split() == root.ca_cert.split() for signer in ca.external_cas)
    return root.rotation is not None or (has_signer and not root.intermediates)


def _keep_auth_key(signer: ExternalCa, stored: tuple[ExternalCa, ...]) -> ExternalCa:
    """Keep an external CA's stored auth key if the client sent back the redacted placeholder that it read."""
    known = sorted((each for each in stored if each.url == signer.url), key=lambda each: each.ca_cert != signer.ca_cert)
    if signer.options.get("auth_key") != HIDDEN or not known:
        return signer
    return replace(signer, options={**signer.options, "auth_key": known[0].options.get("auth_key", "")})
