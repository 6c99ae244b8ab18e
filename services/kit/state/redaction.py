"""Redacts the cluster's keys and the data of secrets from objects that users can see."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, cast

from msgspec.structs import replace

from swarmbus.kit.model.cluster_specs import ExternalCa
from swarmbus.kit.model.objects import Cluster, Config, Object, Resource, Secret
from swarmbus.kit.model.objects_part import list_private_resource_kinds

HIDDEN = "hidden"
"""Placeholder for a redacted secret. An update that contains it preserves the stored secret."""


def redact_cluster(cluster: Cluster) -> Cluster:
    """Return the cluster without its secrets, except for the join tokens."""
    rotation = cluster.root_ca.rotation
    root = replace(cluster.root_ca, ca_key=b"", rotation=None if rotation is None else replace(rotation, ca_key=b""))
    signers = tuple(_redact_external_ca_key(signer) for signer in cluster.spec.ca.external_cas)
    ca = replace(cluster.spec.ca, signing_ca_key=b"", signing_ca_cert=b"", external_cas=signers)
    account = None if cluster.acme_account is None else replace(cluster.acme_account, key=b"")
    orders = tuple(replace(order, key=b"") for order in cluster.certificate_orders)
    return replace(
        cluster,
        root_ca=root,
        spec=replace(cluster.spec, ca=ca),
        unlock_key=b"",
        acme_account=account,
        certificate_orders=orders,
    )


def _redact_external_ca_key(signer: ExternalCa) -> ExternalCa:
    options = {name: HIDDEN if name == "auth_key" else value for name, value in signer.options.items()}
    return replace(signer, options=options)


def without_secrets[ObjectT: Object](item: ObjectT) -> ObjectT:
    hide = _SECRET_STRIPPERS.get(cast("type[Object]", type(item)))
    return item if hide is None else cast("ObjectT", hide(item))


def without_payload[ObjectT: Object](item: ObjectT) -> ObjectT:
    """Return an object for long-term retention: without secrets, and without the user-sized data of configs and
    resources.
    """
    hide = PAYLOAD_STRIPPERS.get(cast("type[Object]", type(item)))
    return item if hide is None else cast("ObjectT", hide(item))


def _without_spec_data(item: Secret | Config) -> Object:
    return replace(item, spec=replace(item.spec, data=b""))


def _without_resource_payload(item: Resource) -> Object:
    return replace(item, spec=replace(item.spec, payload=b""))


def _without_private_payload(item: Resource) -> Object:
    return _without_resource_payload(item) if item.spec.kind in list_private_resource_kinds() else item


_Hide = Callable[[Any], Object]
_SECRET_STRIPPERS: Mapping[type[Object], _Hide] = {
    Cluster: redact_cluster,
    Secret: _without_spec_data,
    Resource: _without_private_payload,
}
PAYLOAD_STRIPPERS: Mapping[type[Object], _Hide] = {
    **_SECRET_STRIPPERS,
    Config: _without_spec_data,
    Resource: _without_resource_payload,
}
"""The kinds of objects that ``without_payload`` changes."""
