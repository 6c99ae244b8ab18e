"""Declares a node's settings: the options of ``supervisor up``, also available as ``SWARMBUS_<NAME>`` and in a TOML
file.

Each option is declared only here, with its type, limits, default, and help text. ``settings_reader`` parses user input
into these types, which the rest of the code uses.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, get_args

from msgspec import Meta
from msgspec.structs import FieldInfo, fields

from swarmbus.client.external_ca import FORM
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.lifecycle.settings import LogLevel, SecretString
from swarmbus.kit.model.states import Availability
from swarmbus.kit.model.status.node_status_messages import RESTART_GRACE_S_MAX
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.kit.runtime.log import Format, is_stderr_journald

TICK_S = 0.06
VALUE_CHARACTERS_MAX = 80
SECRETS = ("join_token", "unlock_key")
"""The names of secret settings, which are never passed to a child process or included in a message.

Each has a corresponding ``_file`` setting, for reading the value from a file.
"""

LogFormat = Literal["auto", "text", "json", "journal"]


class StoredOptions(FrozenStruct):
    """The options that a node remembers, by name, in the text form of environment variables."""

    options: dict[str, str] = {}
    """The options of manual starts."""
    host_file: dict[str, str] = {}
    """The options that came from the host's ``/etc/default/swarmbus``."""
    unit: dict[str, str] = {}
    """The other options that a systemd unit gave."""
    settings_file: str = ""


class Launch(FrozenStruct):
    """The decisions of ``settings_reader.load_startup_settings`` about one start of a node."""

    to_store: StoredOptions | None = None
    """The options to remember, or None to leave the stored ones unchanged."""
    remembered: tuple[str, ...] = ()
    """The names of the options that apply although they weren't given."""
    unit: str = ""
    """The systemd unit that must run the node instead of this process."""
    request: dict[str, str] = {}
    """The options to pass to that unit for this start, other than secrets."""
    is_requested: bool = False
    """Whether this process runs in a unit because a user ran ``supervisor up``."""
    may_lack_options: bool = False
    """Whether the node has no record of its options, as after 0.5.0, and nothing specifies its address."""


class NodeSettings(FrozenStruct):
    """All startup settings of a node. ``load_node_settings`` builds and validates them."""

    state_dir: Annotated[Path, "directory for the node's identity, store, and tasks; each node needs its own"] = Path(
        "/var/lib/swarmbus"
    )
    reset_options: Annotated[
        bool, "discard the options that the node remembers from earlier starts, and use only the given ones"
    ] = False
    join_token: Annotated[
        SecretString, "join token of the cluster to join, which also sets the node's role; requires --join-addr"
    ] = SecretString()
    join_token_file: Annotated[
        str, "file that contains the join token, or - for standard input; not needed after the node has joined"
    ] = ""
    join_addr: Annotated[
        tuple[str, ...],
        "remote API address of a manager to join, as host:port; if repeated, the first one that responds is used",
    ] = ()
    hostname: Annotated[str, "name of this node in listings; defaults to the host's name"] = ""
    listen_remote_api: Annotated[
        str, "host:port of the remote API; the next two ports serve the join endpoint and Raft"
    ] = "0.0.0.0:4242"
    advertise_remote_api: Annotated[
        str, "host:port that other nodes use to reach this node, if different from the listen address"
    ] = ""
    listen_control_api: Annotated[str, "local socket for swarmctl; defaults to control.sock in the state directory"] = (
        ""
    )
    engine_addr: Annotated[str, "address of the container engine for tasks of the docker driver"] = (
        "unix:///var/run/docker.sock"
    )
    availability: Annotated[
        Availability, "scheduling availability of this node when it joins: active, pause, or drain"
    ] = Availability.ACTIVE
    generic_node_resources: Annotated[
        str, "generic resources of this node that tasks can reserve, for example fpga=2,gpu=U1,gpu=U2"
    ] = ""
    force_new_cluster: Annotated[bool, "make this node the only manager of its cluster, keeping services and tasks"] = (
        False
    )
    default_addr_pool: Annotated[
        tuple[str, ...],
        "address pool from which a new cluster allocates network subnets, such as 10.0.0.0/8; can be repeated",
    ] = ()
    external_ca: Annotated[
        tuple[str, ...],
        f"external CA that holds the root key of a new cluster, as {FORM}; if repeated, the first one that "
        "responds is used",
    ] = ()
    autolock: Annotated[
        bool, "enable autolock for a new cluster, so that each manager needs the unlock key to start"
    ] = False
    unlock_key: Annotated[SecretString, "unlock key of a locked manager, SWMKEY-1-…"] = SecretString()
    unlock_key_file: Annotated[str, "file that contains the unlock key, or - for standard input"] = ""
    listen_http: Annotated[
        tuple[str, ...],
        "serve the Docker Swarm API, dashboard, and metrics at unix:///path, host:port, or https://host:port; "
        "can be repeated",
    ] = ()
    http_tls_dir: Annotated[
        str,
        "directory with cert.pem and key.pem for HTTPS on all TCP addresses of --listen-http; if it also has ca.pem, "
        "client certificates from that CA get full access",
    ] = ""
    http_token_file: Annotated[
        str, "file with a token that lets HTTP clients without a certificate view values and logs, and make changes"
    ] = ""
    listen_metrics: Annotated[
        str, "host:port that serves Prometheus metrics for all of this node's processes at /metrics"
    ] = ""
    trace_endpoint: Annotated[
        str,
        "OTLP/HTTP collector for traces of user requests, such as http://127.0.0.1:4318/v1/traces; requires the "
        "`traces` extra",
    ] = ""
    listen_debug: Annotated[
        str, "local host:port that serves debug information for each process: stack traces, heap, and counters"
    ] = ""
    listen_discovery: Annotated[
        str, "host:port for the gateway's metrics and discovery (Prometheus, Traefik) over plain HTTP"
    ] = ""
    listen_dns: Annotated[str, "host:port on which the gateway serves DNS for service names, in the zone swarm."] = ""
    mesh_port: Annotated[
        int,
        Meta(ge=0, le=65535),
        "port for connections from other nodes' gateways; defaults to 4240, or a free port if that is in use",
    ] = 0
    overlay_port: Annotated[
        int,
        Meta(ge=0, le=65535),
        "UDP port for overlay traffic between nodes; defaults to the remote API port plus 3",
    ] = 0
    heartbeat_tick: Annotated[
        float,
        Meta(ge=0.2, le=100),
        "interval between Raft leader heartbeats, in ticks of 60 ms; fractions such as 1.5 are allowed",
    ] = 1
    election_tick: Annotated[
        float,
        Meta(ge=1, le=1000),
        "ticks without a heartbeat before managers elect a new leader; the actual timeout is up to twice this value",
    ] = 4
    restart_grace: Annotated[
        str,
        "how long the cluster waits for this node after it stops and leaves its tasks running, before "
        "rescheduling them; during that time, the tasks and published ports keep working",
    ] = "5m"
    no_fork: Annotated[
        bool, "start each node process in a new Python interpreter instead of forking it from the fork server"
    ] = False
    log_level: Annotated[LogLevel, "minimum log level: debug, info, warn, error, fatal, or panic"] = "info"
    log_format: Annotated[
        LogFormat,
        "log format: text, json, journal (prefixes each line with its systemd priority), or auto (journal when "
        "logging to the systemd journal, otherwise text)",
    ] = "auto"
    log_file: Annotated[
        str, "write the logs of all of this node's processes to this file instead of standard error"
    ] = ""
    log_file_size: Annotated[str, "size at which the log file is rotated"] = "100m"
    log_file_age: Annotated[str, "age at which the log file is rotated"] = "168h"
    log_files: Annotated[int, Meta(ge=1, le=10000), "number of log files to keep, including the current one"] = 5
    task_log_age: Annotated[str, "how long this node retains the logs of removed tasks; 0 retains none"] = "168h"
    task_log_size: Annotated[str, "disk space for the logs of removed tasks on this node; 0 retains none"] = "1g"
    inside: dict[str, str] = {}
    """The advanced settings that the user set (``advanced_settings.py``), formatted for the child processes."""
    launch: Launch = Launch()

    @property
    def effective_log_format(self) -> Format:
        """The effective log format of this node's processes."""
        if self.log_format != "auto":
            return self.log_format
        return "journal" if not self.log_file and is_stderr_journald() else "text"

    @property
    def restart_grace_s(self) -> float:
        return parse_grace_period_s(self.restart_grace, "restart_grace")

    @property
    def run_dir(self) -> Path:
        """The directory for the sockets of the node's processes."""
        return self.state_dir / "run"

    @property
    def supervisor_socket(self) -> str:
        return str(self.run_dir / "supervisor.sock")

    @property
    def has_joined_cluster(self) -> bool:
        """Whether the state directory holds the identity of a node."""
        return os.path.exists(self.state_dir / "certificates" / "swarm-node.crt")

    @property
    def control_socket(self) -> str:
        """The path of the socket on which the gateway serves users."""
        return self.listen_control_api or str(self.state_dir / "control.sock")

    @property
    def unix_socket_paths(self) -> tuple[str, ...]:
        unix = "unix://"
        return (self.control_socket, *(each.removeprefix(unix) for each in self.listen_http if each.startswith(unix)))


class Option(NamedTuple):
    """The description of a setting that the CLI, the reference docs, and the settings reader use."""

    kind: Any
    default: Any
    description: str
    bounds: Meta | None = None


def _build_option_from_field(field: FieldInfo) -> Option:
    kind, *more, description = get_args(field.type)
    return Option(kind, field.default, description, next((each for each in more if isinstance(each, Meta)), None))


OPTIONS = {
    field.name: _build_option_from_field(field)
    for field in fields(NodeSettings)
    if field.name not in {"inside", "launch"}
}


def parse_grace_period_s(text: str, path: str) -> float:
    """Parse a restart grace period, which is how long the cluster waits for a stopped node. Raises InvalidArgument."""
    time_s = parse_duration_s(text, path)
    if not 0 < time_s <= RESTART_GRACE_S_MAX:
        raise InvalidArgument.at(
            path,
            "must be greater than 0 and at most 24h",
            value=text[:VALUE_CHARACTERS_MAX],
            hint="use a duration such as 10m",
        )
    return time_s
