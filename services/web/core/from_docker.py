"""Parses Docker's node spec and swarm spec into swarmbus specs."""

from __future__ import annotations

from msgspec.structs import replace

from swarmbus.kit.model.cluster_specs import ClusterSpec, ExternalCa
from swarmbus.kit.model.specs import Annotations, DriverConfig, NodeSpec
from swarmbus.kit.model.states import Availability, Role
from swarmbus.spec.json import BadRequest, JsonObjectReader, read_object_strictly


def parse_node_spec(value: object, old: NodeSpec) -> NodeSpec:
    with read_object_strictly(value) as body:
        name = body.get_str("Name", old.annotations.name)
        role, availability = body.get_str("Role"), body.get_str("Availability")
        if role not in {each.value for each in Role}:
            raise BadRequest(f"invalid Role: {role!r}")
        if availability not in {each.value for each in Availability}:
            raise BadRequest(f"invalid Availability: {availability!r}")
        return replace(
            old,
            annotations=Annotations(name=name, labels=body.get_str_map("Labels")),
            desired_role=Role(role),
            availability=Availability(availability),
        )


def parse_swarm_spec(value: object, old: ClusterSpec) -> ClusterSpec:
    """Parse a swarm spec. As in Docker, omitted parts keep their current values."""
    with read_object_strictly(value) as body:
        raft = body.get_object("Raft")
        raft.ignore_keys("ElectionTick", "HeartbeatTick")
        ca = body.get_object("CAConfig")
        log = body.get_object("TaskDefaults").get_object("LogDriver")
        orchestration, dispatcher = body.get_object("Orchestration"), body.get_object("Dispatcher")
        limit = orchestration.get_int("TaskHistoryRetentionLimit", old.orchestration.task_history_retention_limit)
        labels = body.get_str_map("Labels") if body.has("Labels") else old.annotations.labels
        name = body.get_str("Name") or old.annotations.name
        signers = tuple(_parse_external_ca(each) for each in ca.get_object_list("ExternalCAs"))
        encryption = body.get_object("EncryptionConfig")
        is_locked = (
            encryption.get_bool("AutoLockManagers") if encryption.has("AutoLockManagers") else old.auto_lock_managers
        )
        return replace(
            old,
            annotations=Annotations(name=name, labels=labels),
            orchestration=replace(old.orchestration, task_history_retention_limit=limit),
            raft=replace(
                old.raft,
                snapshot_interval=raft.get_int("SnapshotInterval") or old.raft.snapshot_interval,
                keep_old_snapshots=raft.get_int("KeepOldSnapshots", old.raft.keep_old_snapshots),
                log_entries_for_slow_followers=raft.get_int("LogEntriesForSlowFollowers")
                or old.raft.log_entries_for_slow_followers,
            ),
            dispatcher=replace(
                old.dispatcher,
                heartbeat_period_s=dispatcher.get_duration_s("HeartbeatPeriod") or old.dispatcher.heartbeat_period_s,
            ),
            ca=replace(
                old.ca,
                node_cert_expiry_s=ca.get_duration_s("NodeCertExpiry") or old.ca.node_cert_expiry_s,
                external_cas=signers if ca.has("ExternalCAs") else old.ca.external_cas,
                force_rotate=ca.get_int("ForceRotate", old.ca.force_rotate),
            ),
            log_driver=DriverConfig(name=log.get_str("Name"), options=log.get_str_map("Options")),
            auto_lock_managers=is_locked,
        )


def _parse_external_ca(body: JsonObjectReader) -> ExternalCa:
    return ExternalCa(
        protocol=body.get_str("Protocol") or "cfssl",
        url=body.get_str("URL"),
        options=body.get_str_map("Options"),
        ca_cert=body.get_str("CACert").encode(),
    )
