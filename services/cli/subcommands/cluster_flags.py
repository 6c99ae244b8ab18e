"""Maps the ``cluster update`` flags that take a single value to their fields in the cluster spec."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from swarmbus.cli.framework.parser import (
    CommandParser,
)
from swarmbus.kit.model import parsing as text
from swarmbus.kit.model.cluster_specs import ACME_DISABLED_LABEL, ClusterSpec
from swarmbus.kit.model.spec_edits import replace_labels, without_keys
from swarmbus.spec.error_collector import ErrorCollector


def _parse_factor(value: str, path: str) -> float:
    if not re.fullmatch(r"\d+(\.\d+)?", value.strip()):
        text.reject_value(path, "must be a number", value, "use a value such as 1.5")
    return float(value)


def _parse_on_off(value: str, path: str) -> bool:
    if value not in {"on", "off"}:
        text.reject_value(path, "must be on or off", value, "use on or off")
    return value == "on"


def _parse_always_never(value: str, path: str) -> bool:
    if value not in {"always", "never"}:
        text.reject_value(path, "must be always or never", value, "use always or never")
    return value == "always"


def _parse_as_string(value: str, path: str) -> str:
    return value


class ClusterSettingFlag(NamedTuple):
    flag: str
    value: str
    section: str
    field: str
    read: Callable[[str, str], object]
    text: str

    @property
    def argparse_dest(self) -> str:
        return self.flag.removeprefix("--").replace("-", "_")


SETTINGS = (
    ClusterSettingFlag(
        "--snapshot-interval",
        "NUMBER",
        "raft",
        "snapshot_interval",
        text.parse_int,
        "number of Raft log entries between snapshots",
    ),
    ClusterSettingFlag(
        "--max-snapshots",
        "NUMBER",
        "raft",
        "keep_old_snapshots",
        text.parse_int,
        "number of old Raft snapshots to retain",
    ),
    ClusterSettingFlag(
        "--slow-follower-entries",
        "NUMBER",
        "raft",
        "log_entries_for_slow_followers",
        text.parse_int,
        "number of Raft log entries to retain after a snapshot, for managers that fall behind briefly",
    ),
    ClusterSettingFlag(
        "--max-evictions",
        "NUMBER",
        "scheduling",
        "evictions_max",
        text.parse_int,
        "maximum number of tasks to evict at a time to free capacity for higher-priority tasks "
        "(default 0: never evict)",
    ),
    ClusterSettingFlag(
        "--rebalance-parallelism",
        "NUMBER",
        "scheduling",
        "moves_max",
        text.parse_int,
        "maximum number of tasks to move at a time when rebalancing services that have --rebalance "
        "(default 0: no automatic rebalancing)",
    ),
    ClusterSettingFlag(
        "--rebalance-interval",
        "DURATION",
        "scheduling",
        "moves_interval_s",
        text.parse_duration_s,
        "time between rounds of rebalancing (default 1m)",
    ),
    ClusterSettingFlag(
        "--pin-volumes",
        "always|never",
        "orchestration",
        "keep_volumes",
        _parse_always_never,
        "'always' (default) runs a task only on the node that has its volume's data, and waits if that "
        "node is unavailable; 'never' allows any node, as Docker does",
    ),
    ClusterSettingFlag(
        "--cpu-overcommit",
        "FACTOR",
        "scheduling",
        "cpu_overcommit",
        _parse_factor,
        "CPUs that can be reserved on a node, as a multiple of its actual CPUs (default 1)",
    ),
    ClusterSettingFlag(
        "--memory-overcommit",
        "FACTOR",
        "scheduling",
        "memory_overcommit",
        _parse_factor,
        "memory that can be reserved on a node, as a multiple of its actual memory (default 1)",
    ),
    ClusterSettingFlag(
        "--ingress-encrypted",
        "BOOL",
        "ingress",
        "encrypted",
        text.parse_bool,
        "encrypt traffic from published ports to tasks on other nodes (default true)",
    ),
    ClusterSettingFlag(
        "--ingress-transparent",
        "BOOL",
        "ingress",
        "transparent",
        text.parse_bool,
        "let tasks see the client's real IP address on all published ports (default false)",
    ),
    ClusterSettingFlag(
        "--overlay-encryption",
        "on|off",
        "networking",
        "overlay_encrypted",
        _parse_on_off,
        "encrypt traffic between tasks on different nodes (default on); if off, anyone on the nodes' network can "
        "read and forge it",
    ),
    ClusterSettingFlag(
        "--acme-directory",
        "URL",
        "acme",
        "directory",
        _parse_as_string,
        "ACME server that issues automatic certificates, whose terms of service you accept; empty turns them off",
    ),
    ClusterSettingFlag(
        "--acme-contact",
        "ADDRESS",
        "acme",
        "contact",
        _parse_as_string,
        "contact email address for the ACME server",
    ),
    ClusterSettingFlag(
        "--acme-dns-driver",
        "DRIVER",
        "acme",
        "dns_driver",
        _parse_as_string,
        "executable on the managers that creates TXT records for ACME DNS challenges, which also work for "
        "wildcard domains; see docs/reference/driver-protocols.md",
    ),
    ClusterSettingFlag(
        "--mail-server",
        "URL",
        "mail",
        "server",
        _parse_as_string,
        "SMTP server for email alerts, such as smtps://USER@smtp.example.org",
    ),
    ClusterSettingFlag("--mail-from", "ADDRESS", "mail", "sender", _parse_as_string, "sender address of email alerts"),
    ClusterSettingFlag(
        "--mail-password-secret",
        "SECRET",
        "mail",
        "password_secret",
        _parse_as_string,
        "name of the secret that contains the SMTP password",
    ),
)


def add_setting_flags(parser: CommandParser) -> None:
    for each in SETTINGS:
        parser.add_argument(each.flag, metavar=each.value, help=each.text)
    parser.declare_clearable(*(each.flag for each in SETTINGS if each.read is _parse_as_string))


def get_setting_flag_values(flags: argparse.Namespace) -> tuple[str | None, ...]:
    return tuple(getattr(flags, each.argparse_dest) for each in SETTINGS)


def apply_setting_flags(reading: ErrorCollector, spec: ClusterSpec, flags: argparse.Namespace) -> ClusterSpec:
    for each in SETTINGS:
        section = getattr(spec, each.section)
        value = reading.parse_or_default(
            each.read, getattr(flags, each.argparse_dest), each.flag, getattr(section, each.field)
        )
        spec = replace(spec, **{each.section: replace(section, **{each.field: value})})
    if flags.acme_directory is not None:
        labels = without_keys(spec.annotations.labels, ACME_DISABLED_LABEL)
        labels |= {} if spec.acme.directory else {ACME_DISABLED_LABEL: "true"}
        spec = replace_labels(spec, labels)
    return spec
