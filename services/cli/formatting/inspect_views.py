"""Formats the ``inspect`` view of one object. The functions are pure, so golden files can test them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from swarmbus.cli.formatting.tables import format_manager_status, format_ports, format_task_name
from swarmbus.kit.messages.control import TaskReply
from swarmbus.kit.model.cluster_specs import OrchestrationConfig, SchedulingConfig
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.sites import get_site, is_relay
from swarmbus.kit.model.objects import Cluster, NetworkAddresses, Node, RootCa, Service, TokenLimits, format_node_name
from swarmbus.kit.model.specs import DriverConfig, Replicated, ReplicatedJob, format_mode
from swarmbus.kit.model.status.downtime import format_downtime
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.status.status_text import format_status_message
from swarmbus.kit.model.syntax.time_format import format_duration, format_timestamp
from swarmbus.kit.model.typed_data.node_reports import LAST_DOWNTIME, TUNNEL
from swarmbus.kit.model.workloads.scaling import get_desired_replicas
from swarmbus.kit.model.workloads.scaling_text import list_autoscale_fields

Field = tuple[str, object]
"""A label and its value. An empty value omits the line, and a list of fields becomes a nested block."""

LABEL_WIDTH = 22


def format_field_lines(fields: Iterable[Field], depth: int = 0) -> list[str]:
    lines: list[str] = []
    indent = "  " * depth
    for label, value in fields:
        if value in ("", None, (), [], {}):
            continue
        if isinstance(value, list):
            block = format_field_lines(value, depth + 1)
            if block:
                lines += [f"{indent}{label}:", *block]
        elif isinstance(value, tuple):
            lines.append(f"{indent}{label}:")
            lines += [f"{indent}  {item}" for item in value]
        else:
            lines.append(f"{indent}{label + ':':<{LABEL_WIDTH - len(indent)}} {value}".rstrip())
    return lines


def _format_labels(labels: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(f"{key}={value}" for key, value in sorted(labels.items()))


def format_cluster_details(cluster: Cluster) -> list[str]:
    spec, tokens = cluster.spec, cluster.root_ca.join_tokens
    pools = spec.networking
    return format_field_lines(
        [
            ("ID", cluster.id),
            ("Name", spec.annotations.name),
            ("Labels", _format_labels(spec.annotations.labels)),
            ("Created", format_timestamp(cluster.meta.created_at)),
            ("Version", cluster.meta.version),
            ("Task history", f"{spec.orchestration.task_history_retention_limit} tasks per slot"),
            ("Down nodes", _format_down_node_policy(spec.orchestration)),
            ("Volumes", "" if spec.orchestration.keep_volumes else "not pinned; tasks can run on any node"),
            ("Heartbeat period", format_duration(spec.dispatcher.heartbeat_period_s)),
            ("Certificate expiry", format_duration(spec.ca.node_cert_expiry_s)),
            ("Autolock", "yes" if spec.auto_lock_managers else "no"),
            ("Scheduling", _non_default_scheduling_fields(spec.scheduling)),
            ("Log driver", _format_driver(spec.log_driver)),
            ("Address pools", f"{', '.join(pools.default_address_pools)} in subnets of /{pools.subnet_size}"),
            ("Overlay encryption", "on" if pools.overlay_encrypted else "off"),
            ("ACME server", " for ".join(filter(None, (spec.acme.directory, spec.acme.contact)))),
            ("DNS driver", spec.acme.dns_driver),
            ("Email", " via ".join(filter(None, (spec.mail.sender, spec.mail.server)))),
            ("Root digest", cluster.root_ca.digest),
            ("Root rotation", _format_ca_rotation(cluster.root_ca)),
            ("External CAs", ", ".join(_external_ca_urls(cluster))),
            (
                "Join tokens",
                [
                    ("worker", _format_join_token(tokens.worker, tokens.worker_limits)),
                    ("manager", _format_join_token(tokens.manager, tokens.manager_limits)),
                ],
            ),
        ]
    )


def _format_down_node_policy(settings: OrchestrationConfig) -> str:
    """Describe when workers that stay down are archived and removed."""
    after = {"archived": settings.archive_nodes_after_s, "removed": settings.ghost_nodes_after_s}
    return (
        ", ".join(f"{action} after {format_duration(after_s)}" for action, after_s in after.items() if after_s)
        or "retained"
    )


def _non_default_scheduling_fields(settings: SchedulingConfig) -> list[Field]:
    moves = (
        f"{settings.moves_max} at a time, every {format_duration(settings.moves_interval_s)}"
        if settings.moves_max
        else ""
    )
    return [
        ("Evictions", f"{settings.evictions_max} at a time" if settings.evictions_max else ""),
        ("Rebalancing", moves),
        ("CPU overcommit", f"{settings.cpu_overcommit:.0%}" if settings.cpu_overcommit != 1 else ""),
        ("Memory overcommit", f"{settings.memory_overcommit:.0%}" if settings.memory_overcommit != 1 else ""),
    ]


def _format_driver(driver: DriverConfig) -> str:
    options = ", ".join(f"{name}={value}" for name, value in sorted(driver.options.items()))
    return f"{driver.name} ({options})" if options else driver.name


def _external_ca_urls(cluster: Cluster) -> list[str]:
    """Return the URLs of the external CAs, or an empty list if the cluster holds the root key itself."""
    return [signer.url for signer in cluster.spec.ca.external_cas] if cluster.root_ca.intermediates else []


def _format_ca_rotation(root: RootCa) -> str:
    if root.problem:
        return f"blocked: {root.problem}"
    if root.rotation is None:
        return ""
    from swarmbus.kit.model.security.tokens import compute_root_ca_digest  # noqa: PLC0415 - loads OpenSSL, which no other inspect view needs

    return (
        f"rotating to {compute_root_ca_digest(root.rotation.ca_cert)}: every node must renew its certificate, including "
        "archived nodes"
    )


def _format_join_token(token: str, limits: TokenLimits) -> str:
    until = f" until {format_timestamp(limits.expires_at)}" if limits.expires_at else ""
    times = "" if limits.uses_left is None else f" (uses left: {limits.uses_left})"
    return f"{token}{until}{times}"


def _list_site_fields(node: Node, relay: Node | None) -> list[Field]:
    if not get_site(node):
        return [("Relay", "for the workers behind NAT" * is_relay(node))]
    endpoint, at = TUNNEL.read(relay).endpoints.get(node.id, "") if relay else "", TUNNEL.read(node).last_handshake_at
    return [
        ("Site", get_site(node)),
        ("Relay", format_node_name(relay) if relay else "none"),
        ("Public endpoint", endpoint if re.fullmatch(r"[0-9a-f.:\[\]]{1,64}", endpoint) else "unknown"),
        ("Last handshake", format_timestamp(at) if at else "never"),
    ]


def format_node_details(node: Node, relay: Node | None) -> list[str]:
    from swarmbus.cli.formatting.spec_views import format_resource_fields  # noqa: PLC0415 - slow to import, because it loads the table of all service settings

    manager: list[Field] = []
    if node.manager_status is not None:
        manager = [
            ("Status", format_manager_status(node)),
            ("Raft address", node.manager_status.raft_addr),
            ("Remote API", node.remote_addr),
        ]
    return format_field_lines(
        [
            ("ID", node.id),
            ("Hostname", node.description.hostname),
            ("Labels", _format_labels(node.spec.annotations.labels)),
            ("Joined", format_timestamp(node.meta.created_at)),
            ("Role", node.role.value),
            ("Desired role", node.spec.desired_role.value if node.spec.desired_role is not node.role else ""),
            ("State", format_node_state(node)),
            ("Message", format_status_message(node.status.message)),
            ("Last downtime", format_downtime(LAST_DOWNTIME.read(node))),
            ("Availability", node.spec.availability.value.capitalize()),
            ("Address", node.status.addr),
            *_list_site_fields(node, relay),
            ("Manager", manager),
            (
                "Platform",
                "/".join(filter(None, (node.description.platform.os, node.description.platform.architecture))),
            ),
            ("Resources", format_resource_fields(node.description.resources)),
            ("Drivers", ", ".join(node.description.drivers)),
            ("Unenforced limits", ", ".join(node.description.unenforced)),
            ("Engine", f"{node.description.engine.name} {node.description.engine.version}".strip()),
            ("Engine labels", _format_labels(node.description.engine.labels)),
            ("Certificate expires", format_timestamp(node.certificate.not_after) if node.certificate.not_after else ""),
        ]
    )


def format_service_details(service: Service) -> list[str]:
    from swarmbus.cli.formatting.spec_views import (  # noqa: PLC0415 - slow to import, because it loads the table of all service settings
        format_remaining_settings,
        format_task_template_fields,
        format_update_config,
    )

    spec = service.spec
    update: list[Field] = []
    if service.update_status is not None:
        update = [
            ("State", service.update_status.state.value),
            ("Started", format_timestamp(service.update_status.started_at)),
            (
                "Completed",
                format_timestamp(service.update_status.completed_at) if service.update_status.completed_at else "",
            ),
            ("Message", format_status_message(service.update_status.message)),
        ]
    ports = service.endpoint.ports if service.endpoint is not None else spec.endpoint.ports
    return format_field_lines(
        [
            ("ID", service.id),
            ("Name", spec.annotations.name),
            ("Labels", _format_labels(spec.annotations.labels)),
            ("Created", format_timestamp(service.meta.created_at)),
            ("Updated", format_timestamp(service.meta.updated_at)),
            ("Version", service.meta.version),
            ("Mode", format_mode(spec.mode)),
            ("Replicas", get_desired_replicas(service) if isinstance(spec.mode, Replicated) else ""),
            ("Autoscaling", list_autoscale_fields(service)),
            ("Metrics", tuple(f"{name}: {command}" for name, command in spec.metrics.items())),
            ("Completions", spec.mode.total_completions if isinstance(spec.mode, ReplicatedJob) else ""),
            ("Update status", update),
            *format_task_template_fields(spec.task),
            ("Update", format_update_config(spec.update)),
            ("Rollback", format_update_config(spec.rollback)),
            ("Endpoint mode", spec.endpoint.mode.value),
            ("Ports", format_ports(ports)),
            ("Networks", tuple(each.target for each in spec.task.networks)),
            (
                "Virtual addresses",
                _format_network_addresses(() if service.endpoint is None else service.endpoint.virtual_ips),
            ),
            ("Other settings", tuple(format_remaining_settings(spec))),
        ]
    )


def _format_network_addresses(attachments: Iterable[NetworkAddresses]) -> tuple[str, ...]:
    return tuple(f"{', '.join(each.addresses)} in network {each.network_id}" for each in attachments)


def format_task_details(reply: TaskReply, *, service_name: str, nodes: Mapping[NodeId, str]) -> list[str]:
    from swarmbus.cli.formatting.spec_views import format_task_template_fields  # noqa: PLC0415 - slow to import, because it loads the table of all service settings

    task = reply.task
    status = task.status
    ports = tuple(f"{port.port} on the node for {port.target_port}/{port.protocol}" for port in status.ports)
    return format_field_lines(
        [
            ("ID", task.id),
            ("Name", format_task_name(task, service_name, nodes)),
            ("Service", f"{service_name} ({task.service_id})"),
            ("Slot", task.slot or ""),
            ("Node", f"{nodes.get(task.node_id, task.node_id)} ({task.node_id})" if task.node_id else "none yet"),
            ("Created", format_timestamp(task.meta.created_at)),
            ("Desired state", task.desired_state.name.capitalize()),
            ("Shutdown reason", format_status_message(task.reason)),
            (
                "Status",
                [
                    ("State", status.state.name.capitalize()),
                    ("Since", format_timestamp(status.timestamp)),
                    ("Message", format_status_message(status.message)),
                    ("Error", status.error),
                    ("Exit code", "" if status.exit_code is None else str(status.exit_code)),
                    ("PID", status.pid or ""),
                    ("Container", status.container_id),
                    ("Ports", ports),
                ],
            ),
            ("Addresses", _format_network_addresses(task.networks)),
            (
                "Generic resources",
                tuple(f"{each.kind}: {', '.join(each.names) or each.count}" for each in task.generic),
            ),
            ("Spec version", task.spec_version),
            *(format_task_template_fields(reply.spec.task) if reply.spec is not None else ()),
        ]
    )
