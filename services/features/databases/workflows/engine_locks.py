"""Resolves newer locks of the engines and stores them in the cluster, or removes them. No database changes here.

Invariant: an update never stores an older server or an older pgvector than the current lock has.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from swarmbus.features.databases.core.placement import get_architecture
from swarmbus.features.databases.core.runtime_versions import list_newer, parse_version
from swarmbus.features.databases.objects import LOCK_KIND
from swarmbus.features.databases.records import Engine
from swarmbus.features.databases.runtimes.catalog import Lock, choose_lock, get_main_versions, is_newer, read_lock
from swarmbus.features.databases.runtimes.requirements import resolve_engine
from swarmbus.features.databases.workflows.runtimes import fetch_stored_locks, name_stored_lock
from swarmbus.kit.errors import AlreadyExists, FailedPrecondition, NotFound
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.specs import Annotations
from swarmbus.operations.context import Context
from swarmbus.operations.packages.downloads import CONDA_HINT
from swarmbus.operations.packages.locks import LockedRuntime
from swarmbus.operations.packages.solver import SUBDIRECTORIES


async def update_locks(
    context: Context, engines: Sequence[tuple[Engine, int]], report: Callable[[str], None], *, is_dry_run: bool
) -> None:
    """Lock the newest packages for the nodes' architectures, and report the changes.

    If the channel lacks an engine, this stores the others, and then raises FailedPrecondition.
    """
    await _check_role(context, is_dry_run)
    architectures = sorted(SUBDIRECTORIES.keys() & map(get_architecture, await context.list_nodes()))
    if not architectures:
        raise FailedPrecondition(f"the engines need a node with {' or '.join(SUBDIRECTORIES)}")
    stored, missing = await fetch_stored_locks(context), []
    for engine, major in engines:
        current = choose_lock(engine, major, stored)
        lock = {name: each for name, each in {**read_lock(engine, major), **current}.items() if name in architectures}
        for architecture in architectures:
            title = f"{engine}:{major} for {architecture}"
            context.output.print_to_stderr(f"resolving {title}")
            try:
                resolved = await resolve_engine(engine, major, architecture)
            except NotFound as error:
                context.output.print_to_stderr(f"warning: {error}")
                missing.append(title)
                continue
            if architecture in lock and _is_downgrade(engine, lock[architecture], resolved):
                context.output.print_to_stderr(f"warning: {title} keeps its lock, because the channel's is older")
            else:
                lock[architecture] = resolved
        if not lock:
            continue
        if not is_dry_run:
            await _store_lock(context, name_stored_lock(engine, major), lock)
        _report_changes(report, engine, major, current, choose_lock(engine, major, {(engine, major): lock}))
        if engine is Engine.POSTGRES and len(lock) > 1:
            context.output.print_to_stderr(
                "warning: PostgreSQL doesn't support moving data between architectures: keep each database on one with "
                "--constraint node.platform.arch==ARCHITECTURE, and run REINDEX after a restore on another"
            )
    if missing:
        raise FailedPrecondition(f"the channel lacks packages of {', '.join(missing)}", hint=CONDA_HINT)


async def reset_locks(
    context: Context, engines: Sequence[tuple[Engine, int]], report: Callable[[str], None], *, is_dry_run: bool
) -> None:
    """Return to the bundled locks, and report the changes."""
    await _check_role(context, is_dry_run)
    stored = await fetch_stored_locks(context)
    for engine, major in engines:
        if not is_dry_run:
            with suppress(NotFound):
                await context.client.resources.remove(name_stored_lock(engine, major))
        _report_changes(report, engine, major, choose_lock(engine, major, stored), read_lock(engine, major))


async def _check_role(context: Context, is_dry_run: bool) -> None:
    """Fail before the slow steps. The gateway enforces this."""
    if not is_dry_run:
        await context.require_admin("choose the packages of the engines")


def _is_downgrade(engine: Engine, old: LockedRuntime, new: LockedRuntime) -> bool:
    lost = list_newer(get_main_versions(engine, old), get_main_versions(engine, new))
    return bool(lost) or is_newer(engine, old, new)


async def _store_lock(context: Context, name: str, lock: Lock) -> None:
    client, payload = context.client, msgspec.json.encode(lock)
    with suppress(AlreadyExists):
        description = "the packages of the database engines"
        await client.extensions.create(ExtensionSpec(annotations=Annotations(name=LOCK_KIND), description=description))
    try:
        await client.resources.create(ResourceSpec(annotations=Annotations(name=name), kind=LOCK_KIND, payload=payload))
    except AlreadyExists:
        # The update is rejected if a resource of another kind has the name.
        await client.resources.update(name, lambda spec: replace(spec, kind=LOCK_KIND, payload=payload))


def _report_changes(report: Callable[[str], None], engine: Engine, major: int, old: Lock, new: Lock) -> None:
    for architecture in sorted({*old, *new}):
        title, before, after = f"{engine}:{major} for {architecture}", old.get(architecture), new.get(architecture)
        if after is None:
            report(f"{title}: removed")
            continue
        changes = [] if before is None else list(_describe_changes(before, after))
        versions = ", ".join(map(" ".join, get_main_versions(engine, after).items()))
        state = "added" if before is None else "changed" if changes else "unchanged"
        for line in (f"{title}: {state} ({versions})", *changes):
            report(line)


def _describe_changes(old: LockedRuntime, new: LockedRuntime) -> Iterator[str]:
    before, after = ({each.name: each for each in runtime.packages} for runtime in (old, new))
    for name in sorted({*before, *after}):
        if name not in before:
            yield f"  {name} {after[name].version} (added)"
        elif name not in after:
            yield f"  {name} {before[name].version} (removed)"
        elif (first := before[name].version) != (second := after[name].version):
            yield f"  {name} {first} -> {second}" + " (downgrade)" * (parse_version(second) < parse_version(first))
        elif before[name].sha256 != after[name].sha256:
            yield f"  {name} {first} (another build)"
