"""Tests that a cluster update removes autolock or an external CA only on request."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus.dispatcher.core.control.cluster import update_cluster
from swarmbus.dispatcher.core.control.cluster_protections import resolve_ca_config
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.control import UpdateClusterRequest
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, ExternalCa
from swarmbus.kit.model.ids import ClusterId
from swarmbus.kit.model.objects import Cluster, RootCa
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.web.core.from_docker import parse_swarm_spec
from tests.support.simulated.convergence import MemorySwarm

OLD = ExternalCa(url="https://old.test/sign", ca_cert=b"old")
NEW = ExternalCa(url="https://new.test/sign", ca_cert=b"new")
PROTECTED = ClusterSpec(ca=CaConfig(external_cas=(OLD,)), auto_lock_managers=True)
EXTERNAL_ROOT = RootCa(ca_cert=b"old", intermediates=b"signed")


def update(spec: ClusterSpec, *, stored: ClusterSpec = PROTECTED, **options: bool) -> Cluster:
    swarm = MemorySwarm(0)
    swarm.write(build_update_op(replace(swarm.state.cluster, spec=stored, root_ca=EXTERNAL_ROOT, unlock_key=b"key")))
    request = UpdateClusterRequest(version=swarm.state.cluster.meta.version, spec=spec, **options)
    return update_cluster(swarm.state, request, bytes, 0.0).obj


@pytest.mark.parametrize(
    "ca",
    [
        CaConfig(),
        CaConfig(force_rotate=1),
        CaConfig(force_rotate=1, external_cas=(OLD,)),
        CaConfig(signing_ca_cert=b"new", signing_ca_key=b"key", external_cas=(OLD,)),
    ],
)
def test_leader_rejects_implicit_removal_of_external_ca(ca: CaConfig) -> None:
    with pytest.raises(FailedPrecondition, match="--remove-external-ca"):
        update(replace(PROTECTED, ca=ca))


def test_external_ca_is_removed_on_request() -> None:
    spec = replace(PROTECTED, ca=replace(PROTECTED.ca, force_rotate=1))
    assert update(spec, remove_external_ca=True).spec.ca == CaConfig(force_rotate=1)


def test_leader_disables_autolock_only_on_request() -> None:
    unlocked = replace(PROTECTED, auto_lock_managers=False)
    with pytest.raises(FailedPrecondition, match="--autolock=false"):
        update(unlocked)
    assert update(unlocked, disable_autolock=True).unlock_key == b""


def test_cluster_update_keeps_rotation_that_waits_for_its_signer() -> None:
    redacted = replace(PROTECTED, ca=CaConfig(external_cas=(NEW, OLD)))
    stored = replace(redacted, ca=replace(redacted.ca, signing_ca_cert=b"new"))
    assert update(redacted, stored=stored, rotate_worker_token=True).spec == stored


def test_rotation_to_another_external_ca_keeps_current_signer() -> None:
    cluster = Cluster(id=ClusterId("c"), spec=PROTECTED, root_ca=EXTERNAL_ROOT)
    spec = replace(PROTECTED, ca=CaConfig(signing_ca_cert=b"new", external_cas=(NEW,)))
    assert resolve_ca_config(cluster, UpdateClusterRequest(version=0, spec=spec)).external_cas == (NEW, OLD)


@pytest.mark.parametrize("body", [{}, {"CAConfig": {"ExternalCAs": None}, "EncryptionConfig": {}}])
def test_docker_swarm_update_keeps_omitted_protections(body: dict[str, object]) -> None:
    assert parse_swarm_spec(body, PROTECTED) == PROTECTED
