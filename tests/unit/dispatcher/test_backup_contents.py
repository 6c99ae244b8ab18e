"""Tests that a cluster backup contains no credentials, and that a restore grants no access."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.dispatcher.core.control.backup import objects_to_back_up, plan_backup_restore, split_into_batches
from swarmbus.kit.model.cluster_specs import CaConfig, ClusterSpec, ExternalCa, RaftConfig
from swarmbus.kit.model.extensions import ResourceSpec
from swarmbus.kit.model.ids import ExtensionId, NodeId, ResourceId
from swarmbus.kit.model.objects import AcmeAccount, Extension, JoinTokens, Resource, RevokedCertificate, RootCa
from swarmbus.kit.model.security import users
from swarmbus.kit.model.specs import Annotations
from swarmbus.kit.state.transaction import build_update_op, create
from tests.support.simulated.convergence import MemorySwarm

USER = Resource(id=ResourceId("u"), spec=ResourceSpec(annotations=Annotations(name="user:hush"), kind=users.KIND))


def with_credentials() -> MemorySwarm:
    """Return a locked cluster in which every credential contains ``hush``."""
    swarm, external = MemorySwarm(), ExternalCa(url="https://ca.test", options={"auth_key": "hush"})
    ca = CaConfig(external_cas=(external,), signing_ca_key=b"hush", signing_ca_cert=b"hush")
    cluster = replace(
        swarm.state.cluster,
        spec=ClusterSpec(ca=ca, auto_lock_managers=True, raft=RaftConfig(keep_old_snapshots=3)),
        root_ca=RootCa(ca_key=b"hush", join_tokens=JoinTokens(worker="hush", manager="hush")),
        unlock_key=b"hush",
        revoked=(RevokedCertificate(node_id=NodeId("gone"), public_key=b"hush", expires_at=1e12),),
    )
    cluster = replace(cluster, acme_account=AcmeAccount(settings=cluster.spec.acme, key=b"hush"))
    kind = Extension(id=ExtensionId("e"), spec=users.KIND_SPEC)
    assert swarm.write(build_update_op(cluster), create(kind), create(USER)).conflict is None
    return swarm


def back_up(swarm: MemorySwarm):
    return next(split_into_batches(objects_to_back_up(swarm.state, swarm.state.take_snapshot())))


def test_backup_omits_keys_tokens_and_users() -> None:
    stored = back_up(with_credentials())
    assert stored[-1].table == "cluster"
    assert not any(b"hush" in each.object for each in stored)


def test_restore_keeps_security_settings_of_cluster_and_adds_no_user() -> None:
    swarm = with_credentials()
    before = swarm.state.cluster
    swarm.write(*plan_backup_restore(swarm.state, back_up(MemorySwarm(history=9)))[0].ops)
    after = swarm.state.cluster
    assert after.spec.orchestration.task_history_retention_limit == 9
    assert replace(after, meta=before.meta, spec=replace(after.spec, orchestration=before.spec.orchestration)) == before
    assert plan_backup_restore(MemorySwarm().state, next(split_into_batches([(USER,)])))[1] == 0
