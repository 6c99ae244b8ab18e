"""Decides which options a node starts with, and which of them it remembers for its next start.

Invariants:

- One-time actions and secrets are never remembered.
- A configuration that a user edits is never overridden by its earlier contents. A start with a settings file uses
  no remembered option, a systemd unit inherits nothing from its earlier starts, and any other start reads the files
  again. So deleting a listener from a file closes it.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from msgspec.structs import replace

from swarmbus.kit.model.value import FrozenStruct
from swarmbus.supervisor.config import StoredOptions

ONE_TIME = frozenset(
    {
        "state_dir",
        "reset_options",
        "force_new_cluster",
        "join_token",
        "join_token_file",
        "unlock_key",
        "unlock_key_file",
        "availability",
        "autolock",
        "default_addr_pool",
        "external_ca",
    }
)
"""The options that apply only to the start that they are given for."""
UNIT_REQUEST = (ONE_TIME - {"external_ca", "reset_options"}) | {"join_addr"}
"""The options that ``supervisor up`` can pass to the systemd unit for one start. An external CA has relative paths."""
OPTIONAL_LISTENERS = ("listen_http", "listen_metrics", "listen_debug", "listen_discovery", "listen_dns")


class OptionSources(FrozenStruct):
    """The options from each source, by name, in the text form of environment variables."""

    given: Mapping[str, str]
    """The flags and the environment variables."""
    settings_file: str = ""
    stored: StoredOptions = StoredOptions()
    host_file: Mapping[str, str] | None = None
    """The options in the host's ``/etc/default/swarmbus``, or None if that file isn't about this node."""
    is_unit: bool = False
    """Whether a systemd unit started this process."""
    requested_join_addr: str = ""
    """The join address that ``supervisor up`` passed to the unit."""
    is_reset: bool = False
    has_joined_cluster: bool = False


class OptionPlan(FrozenStruct):
    inherited: dict[str, str]
    """The options that apply in addition to the given ones."""
    to_store: StoredOptions
    """The options to remember. Their settings file applies to this start too."""
    is_unchanged: bool
    """Whether the given options add nothing to the node's configuration, other than a request for one start."""


def plan_options(sources: OptionSources) -> OptionPlan:
    stored = StoredOptions() if sources.is_reset or sources.settings_file else sources.stored
    if not sources.has_joined_cluster:
        stored = replace(stored, options=_omit(stored.options, {"join_addr"}))  # This host has left that cluster.
    return _plan_unit_start(sources, stored) if sources.is_unit else _plan_manual_start(sources, stored)


def _plan_unit_start(sources: OptionSources, stored: StoredOptions) -> OptionPlan:
    """A node that was first started manually keeps its name and addresses, but only the unit opens listeners."""
    given = _omit(sources.given, ONE_TIME)
    inherited = _omit(stored.options, {*given, *OPTIONAL_LISTENERS})
    host_file = {name: text for name, text in given.items() if name in (sources.host_file or {})}
    # The join address also selects the address that the node advertises.
    joined = {"join_addr": sources.requested_join_addr} if sources.requested_join_addr else {}
    to_store = StoredOptions(
        options={**inherited, **joined},
        host_file=host_file,
        unit=_omit(given, host_file),
        settings_file=sources.settings_file,
    )
    return OptionPlan(inherited=inherited, to_store=to_store, is_unchanged=False)


def _plan_manual_start(sources: OptionSources, stored: StoredOptions) -> OptionPlan:
    is_complete = sources.is_reset or bool(sources.settings_file)
    # The stored copy of the host's file applies only on a host without one, as after the disk has moved.
    host_file = _omit(stored.host_file if sources.host_file is None else sources.host_file, ONE_TIME)
    configured = {} if is_complete else {**stored.unit, **host_file}
    if not sources.has_joined_cluster:
        configured.pop("join_addr", None)
    known = {**configured, **stored.options}
    chosen = {**stored.options, **_omit(sources.given, ONE_TIME)}
    to_store = StoredOptions(
        options={name: text for name, text in chosen.items() if configured.get(name) != text},
        host_file={} if is_complete else host_file,
        unit=stored.unit,
        settings_file=sources.settings_file or stored.settings_file,
    )
    changed = [name for name, text in sources.given.items() if name not in UNIT_REQUEST and known.get(name) != text]
    return OptionPlan(
        inherited=_omit(known, sources.given), to_store=to_store, is_unchanged=not changed and not is_complete
    )


def _omit(options: Mapping[str, str], names: Container[str]) -> dict[str, str]:
    return {name: text for name, text in options.items() if name not in names}
