"""Converts nodes, services, tasks, secrets, configs, and the cluster to the Docker API's format."""

from __future__ import annotations

import base64
from collections.abc import Container

from msgspec.structs import replace

from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.messages.supervise import Facts
from swarmbus.kit.model.objects import (
    Cluster,
    Config,
    EngineDescription,
    Meta,
    Node,
    PortStatus,
    RootCa,
    Secret,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
    get_allocated_ports,
)
from swarmbus.kit.model.security.secret_fingerprints import without_fingerprints
from swarmbus.kit.model.specs import GlobalJob, Replicated, ServiceSpec
from swarmbus.kit.model.states import PublishMode, Reachability, Role, TaskState, UpdateState
from swarmbus.kit.model.status.reasons import ReasonCode
from swarmbus.kit.model.status.status_reasons import get_update_reason
from swarmbus.kit.model.workloads.scaling import get_canary_status, get_desired_replicas
from swarmbus.spec.docker import to_docker
from swarmbus.spec.docker.to_docker import driver_config_to_json
from swarmbus.spec.json import Json, omit_empty_values, seconds_to_nanoseconds
from swarmbus.web.core.attachments import NetworkAddressFormatter
from swarmbus.web.core.times import format_rfc3339
from swarmbus.web.core.tls_info import build_node_tls_info, build_swarm_tls_info, is_root_ca_rotating

DOCKER = "docker"
ROLLBACK_NOTICE_S = 2.0
"""The time in which Docker's CLI, which polls five times per second, is expected to notice a canary's rollback."""
_STATE_NAMES = {state: state.name.lower() for state in TaskState}


_HEARTBEAT_TICK, _ELECTION_TICK = 1, 4
"""The default Raft tick counts, which are always reported.

They aren't cluster settings, and each node's supervisor can override them.
"""


def _build_metadata_fields(object_id: str, meta: Meta) -> Json:
    return {
        "ID": object_id,
        "Version": {"Index": meta.version},
        "CreatedAt": format_rfc3339(meta.created_at),
        "UpdatedAt": format_rfc3339(meta.updated_at),
    }


def node_to_json(found: Node, root: RootCa) -> Json:
    description = found.description
    manager = found.manager_status
    result = {
        **_build_metadata_fields(found.id, found.meta),
        "Spec": {
            **omit_empty_values({"Name": found.spec.annotations.name}),
            "Labels": dict(found.spec.annotations.labels),
            "Role": found.spec.desired_role.value,
            "Availability": found.spec.availability.value,
        },
        "Description": {
            "Hostname": description.hostname,
            "Platform": {"Architecture": description.platform.architecture, "OS": description.platform.os},
            "Resources": to_docker.resources_to_json(description.resources),
            "Engine": _engine_description_to_json(description.engine),
            "TLSInfo": build_node_tls_info(root, found.certificate),
        },
        "Status": {
            "State": found.status.state.name.lower(),
            **omit_empty_values({"Message": found.status.message}),
            "Addr": found.status.addr,
        },
    }
    if manager is not None:
        result["ManagerStatus"] = {
            **omit_empty_values({"Leader": manager.leader}),
            "Reachability": Reachability(manager.reachability).value,
            "Addr": found.remote_addr,
        }
    return result


def _engine_description_to_json(found: EngineDescription) -> Json:
    """Return the engine description.

    Docker has no field for an engine's name, so the name of an engine other than Docker is prepended to its version.
    """
    version = found.version if found.name in {"", DOCKER} else f"{found.name} {found.version}".strip()
    plugins = [{"Type": kind, "Name": name} for kind, _, name in (each.partition("/") for each in found.plugins)]
    return {**omit_empty_values({"EngineVersion": version, "Labels": dict(found.labels)}), "Plugins": plugins}


def get_current_replicas(service: Service) -> int | None:
    """Return the number of replicas that a service should have now, or None if it isn't replicated."""
    return get_desired_replicas(service) if isinstance(service.spec.mode, Replicated) else None


def with_current_replicas(service: Service, spec: ServiceSpec) -> ServiceSpec:
    """Return one of a service's specs with the number of replicas that it would run now, even if it autoscales.

    Docker's clients wait until they see that number of running tasks.
    """
    replicas = None if spec.autoscale is None else get_current_replicas(replace(service, spec=spec))
    return spec if replicas is None else replace(spec, mode=Replicated(replicas=replicas))


def is_awaiting_canary_result(service: Service, now: float) -> bool:
    """Return whether Docker's CLI must keep waiting for a service, even if each slot has an up-to-date task.

    That is the case during a canary release. It is also the case just after a canary's rollback, which is immediate
    because the stable tasks still run. If the CLI saw those tasks before it saw the rollback, it would print only that
    the service converged.
    """
    update = service.update_status
    if update is None or get_canary_status(service) is not None:
        return update is not None
    is_rollback = update.state in {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED}
    had_canary = bool(service.spec.update.canary) or get_update_reason(update).code is ReasonCode.CANARY_FAILED
    return is_rollback and had_canary and abs(now - service.meta.updated_at) < ROLLBACK_NOTICE_S


def service_to_json(
    found: Service, networks: NetworkAddressFormatter, status: ServiceStatus | None = None, *, defaults: bool = False
) -> Json:
    ports = get_allocated_ports(found)
    host_ports = [each for each in found.spec.endpoint.ports if each.publish_mode is PublishMode.HOST]
    virtual = networks.format_virtual_ips(found.endpoint.virtual_ips if found.endpoint is not None else ())
    result: Json = {
        **_build_metadata_fields(found.id, found.meta),
        "Spec": to_docker.service_spec(with_current_replicas(found, found.spec), defaults=defaults),
        "Endpoint": {
            "Spec": to_docker.endpoint_spec_to_json(found.spec.endpoint),
            **omit_empty_values(
                {
                    "Ports": [*map(to_docker.port_config_to_json, dict.fromkeys((*ports, *host_ports)))],
                    "VirtualIPs": virtual,
                }
            ),
        },
    }
    if found.previous_spec is not None:
        result["PreviousSpec"] = to_docker.service_spec(
            with_current_replicas(found, found.previous_spec), defaults=False
        )
    update = found.update_status
    if update is not None:
        result["UpdateStatus"] = {
            "State": update.state.value,
            "StartedAt": format_rfc3339(update.started_at),
            **({"CompletedAt": format_rfc3339(update.completed_at)} if update.completed_at else {}),
            "Message": update.message,
        }
    if found.job_status is not None:
        result["JobStatus"] = {
            "JobIteration": {"Index": found.job_status.iteration},
            "LastExecution": format_rfc3339(found.job_status.last_execution),
        }
    if status is not None:
        # For a global job, exclude completed tasks from the desired count, because Docker's clients add them back.
        completed = status.completed if isinstance(found.spec.mode, GlobalJob) else 0
        result["ServiceStatus"] = {
            "RunningTasks": status.running,
            "DesiredTasks": status.desired - completed,
            "CompletedTasks": status.completed,
        }
    return result


def template(spec: SpecVersion | None) -> Json:
    return {} if spec is None else to_docker.task_template_without_defaults(spec.task)


def get_host_mode_ports(spec: SpecVersion | None) -> frozenset[tuple[int, str]]:
    """Return the ports that a service publishes in host mode. Only these are reported for its tasks."""
    ports = () if spec is None else spec.endpoint.ports
    return frozenset((each.target_port, each.protocol.value) for each in ports if each.publish_mode is PublishMode.HOST)


def task_to_json(
    found: Task, template: Json, networks: NetworkAddressFormatter, published: Container[tuple[int, str]]
) -> Json:
    """Convert a task. Empty fields are omitted, because a list can have many thousands of tasks."""
    result: Json = {
        **_build_metadata_fields(found.id, found.meta),
        "Labels": {},
        "Spec": template,
        "ServiceID": found.service_id,
    }
    if found.slot:
        result["Slot"] = found.slot
    if found.node_id:
        result["NodeID"] = found.node_id
    result["Status"] = _task_status_to_json(found.status, published)
    result["DesiredState"] = get_task_state_name(found.desired_state)
    if found.networks:
        result["NetworksAttachments"] = networks.format_attachments(found.networks)
    if _is_job_task(found):
        result["JobIteration"] = {"Index": found.job_iteration}
    return result


def _task_status_to_json(status: TaskStatus, published: Container[tuple[int, str]]) -> Json:
    result: Json = {"Timestamp": format_rfc3339(status.timestamp), "State": get_task_state_name(status.state)}
    if status.message:
        result["Message"] = status.message
    if status.error:
        result["Err"] = status.error
    if status.exit_code is not None or status.container_id or status.pid:
        container = omit_empty_values({"ContainerID": status.container_id, "PID": status.pid})
        result["ContainerStatus"] = {**container, "ExitCode": status.exit_code or 0}
    ports = [_task_port_to_json(each) for each in status.ports if (each.target_port, each.protocol) in published]
    result["PortStatus"] = {"Ports": ports} if ports else {}
    return result


def _task_port_to_json(port: PortStatus) -> Json:
    return {
        **omit_empty_values({"Name": port.name}),
        "Protocol": port.protocol,
        "TargetPort": port.target_port,
        "PublishedPort": port.port,
        "PublishMode": "host",
    }


def with_zero_based_slot(result: Json) -> Json:
    """Renumber a job task's slot to start at 0, as Docker clients expect when they wait for a job."""
    return {**result, "Slot": result["Slot"] - 1} if "JobIteration" in result and "Slot" in result else result


def _is_job_task(found: Task) -> bool:
    """Return whether a task belongs to a job, even in the job's first iteration, which is 0.

    Docker's clients count a job's tasks only if they have a ``JobIteration`` field.
    """
    return bool(found.job_iteration) or found.desired_state is TaskState.COMPLETE


def get_task_state_name(state: TaskState) -> str:
    return _STATE_NAMES[state]


def secret_to_json(found: Secret) -> Json:
    """Convert a secret, omitting its data."""
    spec = found.spec
    return {
        **_build_metadata_fields(found.id, found.meta),
        "Spec": {
            "Name": spec.annotations.name,
            "Labels": without_fingerprints(spec.annotations.labels),
            **omit_empty_values(
                {
                    "Driver": driver_config_to_json(spec.driver),
                    "Templating": {"Name": spec.templating} if spec.templating else {},
                }
            ),
        },
    }


def config_to_json(found: Config) -> Json:
    spec = found.spec
    return {
        **_build_metadata_fields(found.id, found.meta),
        "Spec": {
            "Name": spec.annotations.name,
            "Labels": dict(spec.annotations.labels),
            "Data": base64.b64encode(spec.data).decode(),
            **omit_empty_values({"Templating": {"Name": spec.templating} if spec.templating else {}}),
        },
    }


def swarm_to_json(cluster: Cluster, overlay_port: int, *, tokens: bool) -> Json:
    """Convert the cluster to Docker's ``Swarm`` object.

    ``tokens`` includes the join tokens, so set it only for authorized clients. ``overlay_port`` is the responding
    node's port.
    """
    result = {
        **_build_metadata_fields(cluster.id, cluster.meta),
        "Spec": swarm_spec_to_json(cluster),
        "TLSInfo": build_swarm_tls_info(cluster.root_ca),
        "RootRotationInProgress": is_root_ca_rotating(cluster),
        "DefaultAddrPool": list(cluster.spec.networking.default_address_pools),
        "SubnetSize": cluster.spec.networking.subnet_size,
        "DataPathPort": overlay_port,
    }
    if tokens:
        join = cluster.root_ca.join_tokens
        result["JoinTokens"] = {"Worker": join.worker, "Manager": join.manager}
    return result


def swarm_spec_to_json(cluster: Cluster) -> Json:
    spec = cluster.spec
    return {
        "Name": spec.annotations.name,
        "Labels": dict(spec.annotations.labels),
        "Orchestration": {"TaskHistoryRetentionLimit": spec.orchestration.task_history_retention_limit},
        "Raft": {
            "SnapshotInterval": spec.raft.snapshot_interval,
            "KeepOldSnapshots": spec.raft.keep_old_snapshots,
            "LogEntriesForSlowFollowers": spec.raft.log_entries_for_slow_followers,
            "ElectionTick": _ELECTION_TICK,
            "HeartbeatTick": _HEARTBEAT_TICK,
        },
        "Dispatcher": {"HeartbeatPeriod": seconds_to_nanoseconds(spec.dispatcher.heartbeat_period_s)},
        "CAConfig": {
            "NodeCertExpiry": seconds_to_nanoseconds(spec.ca.node_cert_expiry_s),
            **omit_empty_values(
                {
                    "ExternalCAs": [
                        {
                            "Protocol": each.protocol,
                            "URL": each.url,
                            "Options": dict(each.options),
                            "CACert": each.ca_cert.decode(errors="replace"),
                        }
                        for each in spec.ca.external_cas
                    ]
                }
            ),
            **omit_empty_values({"ForceRotate": spec.ca.force_rotate}),
        },
        "TaskDefaults": omit_empty_values({"LogDriver": driver_config_to_json(spec.log_driver)}),
        "EncryptionConfig": {"AutoLockManagers": spec.auto_lock_managers},
    }


def build_swarm_info(
    facts: Facts, cluster: Cluster | None, nodes: tuple[Node, ...], error: str = "", *, overlay_port: int = 0
) -> Json:
    """Return the ``Swarm`` section of ``docker info``.

    ``cluster`` is None on a worker, and after an error on a manager.
    """
    info: Json = {
        "NodeID": facts.node_id,
        "NodeAddr": facts.remote_addr.rpartition(":")[0].strip("[]"),
        "LocalNodeState": "active",
        "ControlAvailable": facts.role is Role.MANAGER,
        "Error": error,
        "RemoteManagers": [{"NodeID": each.node_id, "Addr": each.addr} for each in facts.managers],
    }
    if cluster is not None:
        info["Nodes"] = len(nodes)
        info["Managers"] = sum(each.role is Role.MANAGER for each in nodes)
        info["Cluster"] = swarm_to_json(cluster, overlay_port, tokens=False)
    return info


def get_service_mode_name(spec: ServiceSpec) -> str:
    """Return the name of a service's mode, as used in the ``mode`` filter."""
    return str(type(spec.mode).__struct_config__.tag)
