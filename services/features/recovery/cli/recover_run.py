"""Reads a kit and the options of a recovery, submits the operation, and prints its report."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path

from msgspec.structs import replace

from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.parser import UsageError
from swarmbus.features.recovery.core.progress import DataResult, Progress, RecoveryRequest, Remark, check_same_recovery
from swarmbus.features.recovery.core.status import UNRESTORED_KIND
from swarmbus.features.recovery.kit_file import KIT_BYTES_MAX, read_kit
from swarmbus.features.recovery.messages import BackupGap
from swarmbus.features.recovery.records import Mode
from swarmbus.features.recovery.workflows.recover import RECOVERY, RUN_AGAIN, check_new_cluster, fetch_progress
from swarmbus.features.recovery.workflows.report import fetch_report
from swarmbus.features.recovery.workflows.settings import (
    fetch_credentials,
    fetch_settings,
    store_kit_secrets,
    write_settings,
)
from swarmbus.features.volume_backups.core.snapshot_selection import parse_time
from swarmbus.features.volume_backups.spec.destinations import NodeDestination, parse_destination
from swarmbus.features.volume_backups.workflows.restic_runtime import ensure_restic_image
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, PermissionDenied, SwarmError
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.networking.ingress import ANY, get_routed_hostnames
from swarmbus.kit.model.objects import Node, Service
from swarmbus.kit.model.published_addresses import choose_node, list_published_addresses
from swarmbus.kit.model.status.transient import is_transient
from swarmbus.kit.model.syntax.time_format import format_age, format_timestamp
from swarmbus.kit.model.value import Value
from swarmbus.kit.model.workloads.system_tasks import is_system_service
from swarmbus.kit.runtime.text_files import format_secret_path, read_text
from swarmbus.operations.context import fetch_cluster_time
from swarmbus.operations.reachability import Reachability, find_public_hosts
from swarmbus.operations.stored.submission import follow_operation, submit_operation


class DnsRecord(Value, frozen=True, kw_only=True):
    name: str
    type: str
    value: str


class RecoverCommand:
    def __init__(self, flags: argparse.Namespace, now: float) -> None:
        """Validate everything that needs no cluster. Raises InvalidArgument or UsageError."""
        self._kit = read_kit(flags.kit)
        self._to = self._kit.to if flags.location is None else flags.location
        if isinstance(parse_destination(self._to, "--from"), NodeDestination):
            raise InvalidArgument.at("--from", "must be an S3 bucket or an SFTP server", self._to)
        self._credentials = dict(_read_credentials(flags))
        self._secrets = dict(
            _split_pair(x, "--backup-secret", "SECRET") for x in vars(flags).get("backup_secret") or ()
        )
        self._request = RecoveryRequest(
            at=None if flags.at is None else _parse_time(flags.at, now),
            at_text=flags.at or "",
            cluster_id=flags.cluster or "",
            is_rehearsal=bool(flags.rehearse),
            replaced=tuple(sorted({*self._credentials, *self._secrets})),
        )

    async def run(self, context: Context, flags: argparse.Namespace) -> None:
        if not await context.is_admin():
            raise PermissionDenied("only admins can recover a cluster")
        context.output.on_interrupt = "interrupted: run the same command again to resume"
        await self._store_kit(context)
        operation = await submit_operation(context, RECOVERY, self._request)
        try:
            await follow_operation(context, operation)
        except SwarmError as error:
            progress = None if is_transient(error) else await fetch_progress(context)
            if progress is None or progress.verification is None or progress.verification.at < operation.started_at:
                raise
        else:
            progress = await fetch_progress(context)
        if progress is None:
            raise FailedPrecondition("the recovery has finished, but its report was removed")
        await _print_report(context, progress, is_json=flags.json)
        if any(each.is_failure for each in progress.list_remarks()):
            raise FailedPrecondition(f"the recovery is incomplete: {RUN_AGAIN}")

    @property
    def _has_replacements(self) -> bool:
        return bool(self._request.replaced) or self._to != self._kit.to

    async def _store_kit(self, context: Context) -> None:
        """Give the leader access to the backups. A repeated command retains the replacements of an earlier one."""
        is_running = any(x.kind == RECOVERY.name and x.state.is_active for x in await context.client.operations.list())
        progress, known = await fetch_progress(context), await fetch_settings(context)
        if progress is None:
            await check_new_cluster(context)
        else:
            check_same_recovery(progress, self._request)
        if known is not None and (progress is not None or is_running):
            if known.key_id != self._kit.key_id:
                raise FailedPrecondition("this cluster has a recovery with another kit: use that kit, or a new cluster")
            if progress is not None and progress.is_restored:
                if not is_running:  # Otherwise, the command follows that operation, and prints all of its steps.
                    context.output.print_to_stderr("the data is already restored, so only the services are verified")
                return
            if not self._has_replacements and known.kit_digest == self._kit.digest:
                return
        credentials = self._kit.credentials | self._credentials | await fetch_credentials(context, self._secrets)
        image = await ensure_restic_image(context)
        settings = await store_kit_secrets(context, replace(self._kit, to=self._to, credentials=credentials))
        if (known := await fetch_settings(context)) is not None:  # A running recovery may have changed the mode.
            settings = replace(known, to=settings.to, key_id=settings.key_id, secrets=settings.secrets)
        await write_settings(context, replace(settings, image=image, kit_digest=self._kit.digest))


def _parse_time(text: str, now: float) -> float:
    if (at := parse_time(text.strip(), now)) is None:
        hint = "use a time such as '2026-12-21 14:30:05 Europe/Berlin', or an age such as '10 minutes ago' or 3h"
        raise InvalidArgument.at("--at", "must be a time", text, hint)
    if at > now + 1:  # A wrong time zone would otherwise recover the damage that the user wants to avoid.
        hint = f"it is now {format_timestamp(now)}; omit --at to recover the newest backups"
        raise InvalidArgument.at("--at", "must be in the past", text, hint)
    return at


def _split_pair(text: str, flag: str, noun: str) -> tuple[str, str]:
    """Split ``VARIABLE=VALUE``. The error omits the text, which may be the credential itself."""
    if (found := re.fullmatch(r"([A-Z][A-Z0-9_]*)=(.+)", text)) is None:
        raise UsageError(f"{flag} must have the form VARIABLE={noun}", f"for example, AWS_SECRET_ACCESS_KEY={noun}")
    return found[1], found[2]


def _read_credentials(flags: argparse.Namespace) -> Iterator[tuple[str, str]]:
    for variable in flags.backup_secret_env or ():
        if not (re.fullmatch(r"[A-Z][A-Z0-9_]*", variable) and os.environ.get(variable)):
            hint = "export the variable, and pass only its name, such as AWS_SECRET_ACCESS_KEY"
            raise UsageError("--backup-secret-env must name an uppercase environment variable that has a value", hint)
        yield variable, os.environ[variable]
    for variable, path in (_split_pair(x, "--backup-secret-file", "FILE") for x in flags.backup_secret_file or ()):
        try:
            value, reason = read_text(Path(os.path.expanduser(path)), KIT_BYTES_MAX), "it is empty"
        except (OSError, UnicodeDecodeError) as error:
            value, reason = "", getattr(error, "strerror", "it is not text")
        if not value.strip():
            raise InvalidArgument(f"cannot read {variable} from {format_secret_path(path)}: {reason}")
        yield variable, value if "\n" in value.strip() else value.strip()  # An ssh key needs its final newline.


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


async def _print_report(context: Context, progress: Progress, *, is_json: bool) -> None:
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
    if is_json:
        summary = {"cluster": progress.cluster_id, "rehearsal": is_rehearsal, "complete": is_complete}
        lists = {"items": items, "sites": sites, "dns": records, "notes": remarks}
        output.print_line(to_json(summary | lists))
        return
    now = await fetch_cluster_time(context)
    output.table(("KIND", "NAME", "AS OF", "AGE"), ((x.kind, x.name, *_format_time(x, now)) for x in items))
    output.print_line("unchanged data is uploaded only once a day, so an older copy can still be complete")
    if sites:
        output.print_line()
        output.table(("SITE", "SERVICE", "RESULT"), ((each.url, each.service, each.result) for each in sites))
    if records:
        output.print_line()
        output.print_line("a real recovery would need these DNS records:" if is_rehearsal else "set these DNS records:")
        for record in records:
            output.print_line(f"  {record.name}  {record.type}  {record.value}")
    output.print_line()
    for remark in sorted(remarks, key=lambda each: (each.is_failure, each.is_warning)):
        output.print_message(f"{remark.level}: {remark.text}")
        if remark.remedy:
            output.print_message(f"  hint: {remark.remedy}")
    if is_complete and is_rehearsal:
        output.print_line(f"rehearsed the recovery of cluster {progress.cluster_id}; its backups are unchanged")
    elif is_complete:
        output.print_line(f"recovered cluster {progress.cluster_id}")
    if backups.mode == Mode.ENABLED:
        kit = ", but need a new kit" if any(each.kind == "kit" for each in backups.gaps) else " with the same kit"
        output.print_line(f"backups continue{kit}; see `swarmctl backup status`")


def _format_time(item: DataResult, now: float) -> tuple[str, str]:
    if item.as_of is None:
        return "not restored" if item.problem else "no copy", ""
    return format_timestamp(item.as_of), format_age(max(0.0, now - item.as_of))
