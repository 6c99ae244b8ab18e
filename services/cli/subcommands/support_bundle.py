"""``swarmctl support-bundle``: collects cluster diagnostics into one file, without secrets."""

from __future__ import annotations

import argparse
import io
import json
import platform
import tarfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from swarmbus import VERSION
from swarmbus.cli.formatting.json_view import to_json_value
from swarmbus.cli.formatting.redaction import redact_secrets
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.parser import argument
from swarmbus.kit.errors import FailedPrecondition, SwarmError
from swarmbus.kit.messages.control import Filters

WHY_MAX = 50
"""The maximum number of services to run ``why`` for. Only services with missing tasks are included."""


@declare_command(
    "support-bundle",
    "collect cluster diagnostics into one file, without secrets",
    argument(
        "file",
        nargs="?",
        default="swarmbus-support.tar.gz",
        metavar="FILE",
        help="output file (default swarmbus-support.tar.gz)",
    ),
)
async def _create_support_bundle(context: Context, flags: argparse.Namespace) -> None:
    parts = await _collect_diagnostics(context)
    _write_bundle_file(Path(flags.file), build_bundle_archive(parts, context.clock.wall()))
    context.output.print_line(flags.file)


def _write_bundle_file(path: Path, data: bytes) -> None:
    try:
        path.touch(mode=0o600)
        path.write_bytes(data)
    except OSError as error:
        raise FailedPrecondition(f"cannot write {path}: {error.strerror}") from None


async def _collect_diagnostics(context: Context) -> dict[str, Any]:
    """Return the bundle's documents by name. A failed query is recorded as its error."""
    client = context.client
    parts: dict[str, Any] = {
        "machine": {"system": platform.platform(), "python": platform.python_version(), "swarmctl": VERSION}
    }
    queries: dict[str, Callable[[], Awaitable[object]]] = {
        "version": client.version,
        "cluster": client.clusters.get,
        "nodes": partial(client.nodes.list, Filters(archived=True)),
        "services": client.services.list,
        "statuses": client.services.statuses,
        "tasks": client.tasks.list_with_specs,
        "secrets": client.secrets.list,
        "configs": client.configs.list,
        "networks": client.networks.list,
        "volumes": client.volumes.list,
        "local_volumes": client.volumes.list_local,
        "extensions": client.extensions.list,
        "resources": client.resources.list,
    }
    for name, query in queries.items():
        parts[name] = await _fetch_redacted(query)
    for name in _find_degraded_services(parts):
        parts[f"why/{name}"] = await _fetch_redacted(partial(client.why, name))
    return parts


async def _fetch_redacted(query: Callable[[], Awaitable[object]]) -> Any:
    try:
        return redact_secrets(to_json_value(await query()))
    except SwarmError as error:
        return {"error": str(error)}


def _find_degraded_services(parts: dict[str, Any]) -> list[str]:
    """Return the names of services that have fewer running tasks than desired."""
    services, statuses = parts["services"], parts["statuses"]
    if not isinstance(services, list) or not isinstance(statuses, list):
        return []
    degraded = {each["service_id"] for each in statuses if each["running"] < each["desired"]}
    return [each["spec"]["annotations"]["name"] for each in services if each["id"] in degraded][:WHY_MAX]


def build_bundle_archive(parts: dict[str, Any], now: float) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, value in sorted(parts.items()):
            text = json.dumps(value, indent=2, ensure_ascii=False).encode()
            entry = tarfile.TarInfo(f"swarmbus-support/{name}.json")
            entry.size, entry.mtime, entry.mode = len(text), int(now), 0o600
            tar.addfile(entry, io.BytesIO(text))
    return archive.getvalue()


COMMANDS = (_create_support_bundle,)
