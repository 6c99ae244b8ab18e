"""Prints the report of a recovery, which ends with the steps that remain outside the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.features.recovery.core.progress import DataResult, Progress, Remark
from swarmbus.features.recovery.core.status import UNRESTORED_KIND
from swarmbus.features.recovery.messages import BackupGap
from swarmbus.features.recovery.records import Mode
from swarmbus.features.recovery.workflows.report import fetch_report
from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import ANY, get_routed_hostnames
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.published_addresses import choose_node, list_published_addresses
from swarmbus.kit.model.security.tokens import compute_root_ca_digest
from swarmbus.kit.model.status.remedy import Placeholder, swarmctl
from swarmbus.kit.model.syntax.time_format import format_age, format_timestamp
from swarmbus.kit.model.text import format_address, format_names
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.operations.context import fetch_cluster_time
from swarmbus.operations.reachability import Reachability, find_public_hosts


class DnsRecord(Value):
    name: str
    type: str
    value: str


def list_dns_records(
    services: Iterable[Service], nodes: Sequence[Node], hosts: Mapping[NodeId, str]
) -> list[DnsRecord]:
    """Return a record for each name that the gateways route. ``hosts`` has the public addresses of nodes."""
    records = {}
    for address in (*list_published_addresses(service, nodes) for service in services):
        ingress = address.port.ingress
        if not address.is_local and (node := choose_node(nodes, ingress.nodes, hosts)):
            value = hosts.get(node.id, node.status.addr)
            for name in {each.partition("/")[0] for each in get_routed_hostnames(ingress)} - {ANY, "localhost", value}:
                if _get_record_type(name) == "CNAME":  # An IP address has no record.
                    records[name] = DnsRecord(name=name, type=_get_record_type(value), value=value)
    return [records[name] for name in sorted(records)]


def _get_record_type(host: str) -> str:
    try:
        return "A" if ip_address(host).version == 4 else "AAAA"
    except ValueError:
        return "CNAME"


def list_gap_remarks(gaps: Iterable[BackupGap], known: Sequence[Remark]) -> list[Remark]:
    """Return the gaps that the recovery hasn't reported, without the advice to save files that are already lost."""
    return [
        Remark(text=gap.problem, remedy="" if gap.kind in {"host-directory", "anonymous-volume"} else gap.remedy)
        for gap in gaps
        if gap.kind != UNRESTORED_KIND
        and not (gap.kind == "host-directory" and any(f"host path {gap.name}," in each.text for each in known))
    ]


async def print_report(context: Context, progress: Progress, *, is_json: bool) -> None:
    output, services = context.output, await context.client.services.list()
    hosts = await find_public_hosts(context, (each.spec for each in services))
    started = (each for each in services if each.id in progress.started and not is_system_service(each.spec))
    await Reachability(context, hosts).check(started, is_running=True)
    records = list_dns_records(services, await context.client.nodes.list(), hosts)
    items = [DataResult(kind="state", name="cluster", as_of=progress.state_at)]
    items += (each.result for each in progress.items if each.result is not None)
    sites, remarks = progress.verification.sites if progress.verification else (), list(progress.list_remarks())
    backups = await fetch_report(context)
    remarks += list_gap_remarks(backups.gaps, remarks)
    is_rehearsal, is_complete = progress.request.is_rehearsal, not any(each.is_failure for each in remarks)
    steps = await _list_last_steps(context, progress)
    if is_json:
        summary = {"cluster": progress.cluster_id, "rehearsal": is_rehearsal, "complete": is_complete}
        lists = {
            "items": items,
            "sites": sites,
            "dns": records,
            "notes": [*remarks, *(Remark(text=each) for each in steps)],
        }
        output.print_line(to_json(summary | lists))
        return
    now = await fetch_cluster_time(context)
    output.table(("KIND", "NAME", "AS OF", "AGE"), ((x.kind, x.name, *_format_time(x, now)) for x in items))
    output.print_line("unchanged data is uploaded only once a day, so an older copy can still be complete")
    if sites:
        output.print_line()
        output.table(("SITE", "SERVICE", "RESULT"), ((each.url, each.service, each.result) for each in sites))
    output.print_line()
    for remark in sorted(remarks, key=lambda each: (each.is_failure, each.is_warning)):
        output.print_message(f"{remark.level}: {remark.text}")
        if remark.remedy:
            output.print_message(f"  hint: {remark.remedy}")
    if is_complete and is_rehearsal:
        output.print_line(f"rehearsed the recovery of cluster {progress.cluster_id}; its backups are unchanged")
    elif is_complete:
        output.print_line(f"recovered cluster {progress.cluster_id}")
    if torn := [each.name for each in items if each.inconsistency]:
        output.print_line(f"check the data of {format_names(torn)}, whose backup was not consistent")
    if backups.mode == Mode.ENABLED:
        kit = ", but need a new kit" if any(each.kind == "kit" for each in backups.gaps) else " with the same kit"
        output.print_line(f"backups continue{kit}; see `swarmctl backup status`")
    if records:
        output.print_line()
        output.print_line("a real recovery would need these DNS records:" if is_rehearsal else "set these DNS records:")
        for record in records:
            output.print_line(f"  {record.name}  {record.type}  {record.value}")
    output.print_line()
    for line in steps:
        output.print_message(line)


async def _list_last_steps(context: Context, progress: Progress) -> list[str]:
    """Return the steps that end a rehearsal, or that connect CI and other users to the recovered cluster."""
    client = context.client
    login = context.ssh_targets.get((await client.version()).node_id)
    if progress.request.is_rehearsal:
        end = swarmctl("uninstall", login or Placeholder("[USER@]HOST"), "--destroy-cluster", "--volumes")
        return [f"to end the rehearsal and delete its data, discard its host, or run {end}"]
    add = swarmctl("context add", Placeholder("CONTEXT"), f"ssh://{login}" if login else Placeholder("ssh://USER@HOST"))
    steps = [f"where CI or a user connects over ssh, authorize their key on the new host, and run {add}"]
    addresses = sorted(each.remote_addr for each in await client.nodes.list() if each.remote_addr)
    if addresses and await client.users.list():
        address = parse_address(addresses[0])
        digest = compute_root_ca_digest((await client.clusters.get()).root_ca.ca_cert)
        public = format_address(progress.request.host or address.host, address.port)
        update = swarmctl("context update", Placeholder("CONTEXT_OR_FILE"), public, "--ca-digest", digest)
        steps.append(f"for each credential, which keeps its key and its expiry, run {update}")
        steps.append("then replace the credential file in CI's secrets with the updated one")
    return steps


def _format_time(item: DataResult, now: float) -> tuple[str, str]:
    if item.as_of is None:
        return "not restored" if item.problem else "no copy", ""
    suffix = " (not consistent)" if item.inconsistency else ""
    return format_timestamp(item.as_of) + suffix, format_age(max(0.0, now - item.as_of))
