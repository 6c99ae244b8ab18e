"""Formats the ``inspect`` view of one object. The functions are pure, so golden files can test them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmbus.cli.formatting.tables import format_manager_status, format_ports, task_name
from swarmbus.kit.messages.control import TaskReply
from swarmbus.kit.model.cluster_specs import OrchestrationConfig, SchedulingConfig
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.languages.time_format import format_duration, timestamp
from swarmbus.kit.model.objects import Cluster, NetworkAddresses, Node, RootCa, Service, TokenLimits
from swarmbus.kit.model.specs import DriverConfig, Replicated, ReplicatedJob, format_mode
from swarmbus.kit.model.status.display_text import display_text
from swarmbus.kit.model.status.node_status_messages import format_node_state

Field = tuple[str, object]
"""A label and its value. An empty value omits the line, and a list of fields becomes a nested block."""

LABEL_WIDTH = 22


def page_lines(fields: Iterable[Field], depth: int = 0) -> list[str]:
    lines: list[str] = []
    indent = "  " * depth
    for label, value in fields:
        if value in ("", None, (), [], {}):
            continue
        if isinstance(value, list):
            block = page_lines(value, depth + 1)
            if block:
                lines += [f"{indent}{label}:", *block]
        elif isinstance(value, tuple):
            lines.append(f"{indent}{label}:")
            lines += [f"{indent}  {item}" for item in value]
        else:
            lines.append(f"{indent}{label + ':':<{LABEL_WIDTH - len(indent)}} {value}".rstrip())
    return lines


def _labels(labels: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(f"{key}={value}" for key, value in sorted(labels.items()))


def cluster_page(cluster: Cluster) -> list[str]:
    spec, tokens = cluster.spec, cluster.root_ca.join_tokens
    pools = spec.networking
    return page_lines(
        [
            ("ID", cluster.id),
            ("Name", spec.annotations.name),
            ("Labels", _labels(spec.annotations.labels)),
            ("Created", timestamp(cluster.meta.created_at)),
            ("Version", cluster.meta.version),
            ("Task history", f"{spec.orchestration.task_history_retention_limit} tasks per slot"),
            ("Down nodes", _format_down_node_policy(spec.orchestration)),
            ("Volumes", "" if spec.orchestration.keep_volumes else "not pinned; tasks can run on any node"),
            ("Heartbeat period", format_duration(spec.dispatcher.heartbeat_period_s)),
            ("Certificate expiry", format_duration(spec.ca.node_cert_expiry_s)),
            ("Autolock", "yes" if spec.auto_lock_managers else "no"),
            ("Scheduling", _scheduling(spec.scheduling)),
            ("Log driver", _format_driver(spec.log_driver)),
            ("Address pools", f"{', '.join(pools.default_address_pools)} in subnets of /{pools.subnet_size}"),
            ("Overlay encryption", "on" if pools.overlay_encrypted else "off"),
            ("ACME server", " for ".join(filter(None, (spec.acme.directory, spec.acme.contact)))),
            ("DNS driver", spec.acme.dns_driver),
            ("Email", " via ".join(filter(None, (spec.mail.sender, spec.mail.server)))),
            ("Root digest", cluster.root_ca.digest),
            ("Root rotation", _format_rotation(cluster.root_ca)),
            ("External CAs", ", ".join(_external_ca_urls(cluster))),
            (
                "Join tokens",
                [
                    ("worker", _format_token(tokens.worker, tokens.worker_limits)),
                    ("manager", _format_token(tokens.manager, tokens.manager_limits)),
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


def _scheduling(settings: SchedulingConfig) -> list[Field]:
    """Return the scheduling settings that differ from the defaults."""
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


def _format_rotation(root: RootCa) -> str:
    if root.problem:
        return f"blocked: {root.problem}"
    if root.rotation is None:
        return ""
    from swarmbus.kit.model.security.tokens import root_digest  # noqa: PLC0415 - loads OpenSSL, which no other inspect view needs

    return (
        f"rotating to {root_digest(root.rotation.ca_cert)}: every node must renew its certificate, including "
        "archived nodes"
    )


def _format_token(token: str, limits: TokenLimits) -> str:
    until = f" until {timestamp(limits.expires_at)}" if limits.expires_at else ""
    times = "" if limits.uses_left is None else f" (uses left: {limits.uses_left})"
    return f"{token}{until}{times}"


def node_page(node: Node) -> list[str]:
    from swarmbus.cli.formatting.spec_views import resources_fields  # noqa: PLC0415 - slow to import, because it loads the table of all service settings

    manager: list[Field] = []
    if node.manager_status is not None:
        manager = [
            ("Status", format_manager_status(node)),
            ("Raft address", node.manager_status.raft_addr),
            ("Remote API", node.remote_addr),
        ]
    return page_lines(
        [
            ("ID", node.id),
            ("Hostname", node.description.hostname),
            ("Labels", _labels(node.spec.annotations.labels)),
            ("Joined", timestamp(node.meta.created_at)),
            ("Role", node.role.value),
            ("Desired role", node.spec.desired_role.value if node.spec.desired_role is not node.role else ""),
            ("State", format_node_state(node)),
            ("Message", display_text(node.status.message)),
            ("Availability", node.spec.availability.value.capitalize()),
            ("Address", node.status.addr),
            ("Manager", manager),
            (
                "Platform",
                "/".join(filter(None, (node.description.platform.os, node.description.platform.architecture))),
            ),
            ("Resources", resources_fields(node.description.resources)),
            ("Drivers", ", ".join(node.description.drivers)),
            ("Unenforced limits", ", ".join(node.description.unenforced)),
            ("Engine", f"{node.description.engine.name} {node.description.engine.version}".strip()),
            ("Engine labels", _labels(node.description.engine.labels)),
            ("Certificate expires", timestamp(node.certificate.not_after) if node.certificate.not_after else ""),
        ]
    )


def service_page(service: Service) -> list[str]:
    from swarmbus.cli.formatting.spec_views import other_settings, template_fields, update_fields  # noqa: PLC0415 - slow to import, because it loads the table of all service settings

    spec = service.spec
    update: list[Field] = []
    if service.update_status is not None:
        update = [
            ("State", service.update_status.state.value),
            ("Started", timestamp(service.update_status.started_at)),
            ("Completed", timestamp(service.update_status.completed_at) if service.update_status.completed_at else ""),
            ("Message", display_text(service.update_status.message)),
        ]
    ports = service.endpoint.ports if service.endpoint is not None else spec.endpoint.ports
    return page_lines(
        [
            ("ID", service.id),
            ("Name", spec.annotations.name),
            ("Labels", _labels(spec.annotations.labels)),
            ("Created", timestamp(service.meta.created_at)),
            ("Updated", timestamp(service.meta.updated_at)),
            ("Version", service.meta.version),
            ("Mode", format_mode(spec.mode)),
            ("Replicas", spec.mode.replicas if isinstance(spec.mode, Replicated) else ""),
            ("Completions", spec.mode.total_completions if isinstance(spec.mode, ReplicatedJob) else ""),
            ("Update status", update),
            *template_fields(spec.task),
            ("Update", update_fields(spec.update)),
            ("Rollback", update_fields(spec.rollback)),
            ("Endpoint mode", spec.endpoint.mode.value),
            ("Ports", format_ports(ports)),
            ("Networks", tuple(each.target for each in spec.task.networks)),
            ("Virtual addresses", _addresses(() if service.endpoint is None else service.endpoint.virtual_ips)),
            ("Other settings", tuple(other_settings(spec))),
        ]
    )


def _addresses(attachments: Iterable[NetworkAddresses]) -> tuple[str, ...]:
    return tuple(f"{', '.join(each.addresses)} in network {each.network_id}" for each in attachments)


def task_page(reply: TaskReply, *, service_name: str, nodes: Mapping[NodeId, str]) -> list[str]:
    from swarmbus.cli.formatting.spec_views import template_fields  # noqa: PLC0415 - slow to import, because it loads the table of all service settings

    task = reply.task
    status = task.status
    ports = tuple(f"{port.port} on the node for {port.target_port}/{port.protocol}" for port in status.ports)
    return page_lines(
        [
            ("ID", task.id),
            ("Name", task_name(task, service_name, nodes)),
            ("Service", f"{service_name} ({task.service_id})"),
            ("Slot", task.slot or ""),
            ("Node", f"{nodes.get(task.node_id, task.node_id)} ({task.node_id})" if task.node_id else "none yet"),
            ("Created", timestamp(task.meta.created_at)),
            ("Desired state", task.desired_state.name.capitalize()),
            ("Shutdown reason", display_text(task.reason)),
            (
                "Status",
                [
                    ("State", status.state.name.capitalize()),
                    ("Since", timestamp(status.timestamp)),
                    ("Message", display_text(status.message)),
                    ("Error", status.error),
                    ("Exit code", "" if status.exit_code is None else str(status.exit_code)),
                    ("PID", status.pid or ""),
                    ("Container", status.container_id),
                    ("Ports", ports),
                ],
            ),
            ("Addresses", _addresses(task.networks)),
            (
                "Generic resources",
                tuple(f"{each.kind}: {', '.join(each.names) or each.count}" for each in task.generic),
            ),
            ("Spec version", task.spec_version),
            *(template_fields(reply.spec.task) if reply.spec is not None else ()),
        ]
    )
