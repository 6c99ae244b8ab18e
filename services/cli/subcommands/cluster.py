"""``swarmctl cluster``: manages cluster settings and join tokens."""

from __future__ import annotations

import argparse

from msgspec.structs import replace

from swarmbus.cli.formatting.inspect_views import format_cluster_details
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.listing import print_object_details, show_list
from swarmbus.cli.formatting.tables import CLUSTER_HEADER, build_cluster_rows
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.command_registry import declare_command
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import (
    SETTING,
    CommandParser,
    UsageError,
    add_boolean_flag,
    add_format_flags,
    add_json_flag,
    add_list_output_flags,
    add_repeatable_flag,
    argument,
    boolean_flag,
    repeatable_flag,
)
from swarmbus.cli.subcommands.cluster_flags import add_setting_flags, apply_setting_flags, get_setting_flag_values
from swarmbus.client.clusters import DEFAULT
from swarmbus.client.external_ca import FORM, read_external_ca
from swarmbus.kit.errors import PermissionDenied
from swarmbus.kit.model import parsing
from swarmbus.kit.model.cluster_specs import ClusterSpec
from swarmbus.kit.model.paused_activities import Activity, with_resumed
from swarmbus.kit.model.states import Role
from swarmbus.kit.model.text import decode_bytes
from swarmbus.kit.model.validation.validate import validate_cluster_spec
from swarmbus.kit.runtime.text_files import read_file
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.flags.log_driver import changed_log_driver


def _add_name_argument(parser: CommandParser) -> None:
    parser.add_argument(
        "name", nargs="?", default=DEFAULT, metavar="NAME", help="name of the cluster (default: the current cluster)"
    )


@declare_command("inspect", "show the cluster and its join tokens", _add_name_argument, add_format_flags)
async def _inspect_cluster(context: Context, flags: argparse.Namespace) -> None:
    cluster = await context.client.clusters.get(flags.name)
    print_object_details(context, flags, cluster, lambda: format_cluster_details(cluster))


@declare_command(
    "ls", "list clusters", add_list_output_flags, preferred="`swarmctl cluster inspect`", aliases=("list",)
)
async def _list_clusters(context: Context, flags: argparse.Namespace) -> None:
    clusters = await context.client.clusters.list()
    rows = build_cluster_rows(clusters, now=context.clock.wall(), no_trunc=flags.no_trunc)
    show_list(context, flags, clusters, CLUSTER_HEADER, rows)


def _add_update_arguments(parser: CommandParser) -> None:
    _add_name_argument(parser)
    parser.add_argument(
        "--task-history-limit",
        metavar="NUMBER",
        help="number of tasks to keep in the history of each replica; a negative number keeps all",
    )
    parser.add_argument("--dispatcher-heartbeat", metavar="DURATION", help="interval between agent heartbeats")
    parser.add_argument(
        "--archive-nodes-after",
        metavar="DURATION",
        help="hide workers from `node ls` after they have been down this long, until they reconnect (0 disables)",
    )
    parser.add_argument(
        "--remove-nodes-after",
        metavar="DURATION",
        help="permanently remove workers that have been down this long (0 disables)",
    )
    parser.add_argument("--cert-expiry", metavar="DURATION", help="validity period of node certificates")
    add_repeatable_flag(
        parser,
        "--rotate-join-token",
        metavar="ROLE",
        help="rotate the worker or manager join token, which invalidates the old one",
    )
    parser.add_argument(
        "--token-ttl", metavar="DURATION", help="how long the rotated join tokens are valid (default: no expiry)"
    )
    parser.add_argument(
        "--token-uses",
        metavar="NUMBER",
        help="how many nodes can join with each rotated join token (default: unlimited)",
    )
    parser.add_argument(
        "--default-addr-pool",
        action="append",
        metavar="RANGE",
        help="address pool for networks that don't specify a subnet, such as 10.0.0.0/8 (repeatable)",
    )
    parser.add_argument(
        "--default-addr-pool-mask-length",
        metavar="NUMBER",
        help="prefix length of subnets from the default address pool (default 24)",
    )
    add_setting_flags(parser)
    parser.add_argument(
        "--resume",
        action="append",
        metavar="ACTIVITY",
        choices=[each.value for each in Activity],
        help=f"resume an activity that a recovery rehearsal paused: {', '.join(Activity)} (repeatable)",
    )
    parser.add_argument(
        "--log-driver",
        metavar="DRIVER",
        help="default log driver for containers; '' uses the container engine's default",
    )
    parser.add_argument(
        "--log-opt", action="append", metavar="KEY=VALUE", help="option for the default log driver (repeatable)"
    )
    parser.add_argument(
        "--external-ca",
        action="append",
        metavar="SIGNER",
        help=f"external CA that holds the root CA key, in the form {FORM} (repeatable)",
    )
    parser.add_argument(
        "--autolock", nargs="?", const="true", metavar=SETTING, help="require the unlock key to start a manager"
    )
    add_boolean_flag(parser, "--rotate-unlock-key", help="rotate the unlock key and print the new one")
    add_json_flag(parser)
    parser.declare_clearable("--log-driver")


@declare_command(
    "join-token",
    "show the join command, or rotate a join token",
    argument("role", metavar="worker|manager", choices=[role.value for role in Role], help="role of the joining node"),
    boolean_flag("--rotate", help="rotate the token first, which invalidates the old one"),
    boolean_flag("-q", "--quiet", help="print only the token"),
)
async def _show_or_rotate_join_token(context: Context, flags: argparse.Namespace) -> None:
    role = Role(flags.role)
    clusters = context.client.clusters
    if flags.rotate:
        cluster = await clusters.rotate_tokens(DEFAULT, worker=role is Role.WORKER, manager=role is Role.MANAGER)
    else:
        cluster = await clusters.get(DEFAULT)
    tokens = cluster.root_ca.join_tokens
    token = tokens.worker if role is Role.WORKER else tokens.manager
    if not token:
        raise PermissionDenied("only admins can view join tokens")
    if flags.quiet:
        context.output.print_line(token)
        return
    nodes = await context.client.nodes.list()
    address = next((node.remote_addr for node in nodes if node.manager_status and node.manager_status.leader), "")
    context.output.print_lines(f"To add a {role.value} to this cluster, run this command on its host:\n")
    context.output.print_line(
        "    supervisor up --state-dir DIR --listen-remote-api HOST:PORT"
        f" --join-addr {address or 'HOST:PORT'} --join-token {token}"
    )


@declare_command(
    "unlock-key",
    "show or rotate the manager unlock key",
    _add_name_argument,
    boolean_flag("-q", "--quiet", help="print only the key (default)"),
    boolean_flag(
        "--rotate", help="rotate the key first; the old key stops working on each manager that receives the new one"
    ),
)
async def _show_or_rotate_unlock_key(context: Context, flags: argparse.Namespace) -> CommandExitCode:
    if flags.rotate:
        await context.client.clusters.rotate_unlock_key(flags.name)
    key = await context.client.clusters.unlock_key()
    if not key:
        context.output.print_error("autolock is disabled", ["enable it with `swarmctl cluster update --autolock`"])
        return CommandExitCode.FAILED
    context.output.print_line(key)
    return CommandExitCode.OK


@declare_command(
    "rotate-ca",
    "rotate the root CA certificate, one node at a time",
    argument("--ca-cert", metavar="FILE", help="new root CA certificate in PEM format (default: generate one)"),
    argument("--ca-key", metavar="FILE", help="private key of the new root CA certificate, in PEM format"),
    repeatable_flag(
        "--external-ca",
        metavar="SIGNER",
        help=f"external CA that holds the new root CA key (alternative to --ca-key), in the form {FORM} (repeatable)",
    ),
    boolean_flag(
        "--remove-external-ca", help="stop using the external CA, and store the new root CA key in the cluster"
    ),
    boolean_flag("--abort", help="abort the rotation and keep the current root CA certificate"),
    add_json_flag,
)
async def _rotate_root_ca(context: Context, flags: argparse.Namespace) -> None:
    if flags.abort and (flags.ca_cert or flags.ca_key or flags.remove_external_ca):
        raise UsageError("--abort cannot be combined with a new root", "use only one of them")
    if bool(flags.ca_cert) != bool(flags.ca_key or flags.external_ca) or (flags.ca_key and flags.external_ca):
        hint = "use --ca-cert with either --ca-key or --external-ca, or none of them"
        raise UsageError("a custom root CA requires a certificate and either its key or an external CA", hint)
    if flags.remove_external_ca and flags.external_ca:
        raise UsageError("--remove-external-ca cannot be combined with --external-ca", "use only one of them")
    clusters = context.client.clusters
    if flags.abort:
        cluster = await clusters.abort_root_rotation()
    else:
        certificate, key = (_read_pem_file(path) if path else b"" for path in (flags.ca_cert, flags.ca_key))
        signers = tuple(replace(read_external_ca(each), ca_cert=certificate) for each in flags.external_ca)
        cluster = await clusters.rotate_root(
            certificate=certificate, key=key, signers=signers, remove_external_ca=flags.remove_external_ca
        )
    context.output.print_line(to_json(cluster) if flags.json else cluster.id)


def _read_pem_file(path: str) -> bytes:
    try:
        return decode_bytes(read_file(path)).encode()
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}", "specify a PEM file") from None


@declare_command("update", "update settings or rotate join tokens", _add_update_arguments)
async def _update_cluster(context: Context, flags: argparse.Namespace) -> None:
    reading = ErrorCollector()
    for role in flags.rotate_join_token:
        if role not in {"worker", "manager"}:
            reading.add_error("--rotate-join-token", "must be a role", role, "use worker or manager")
    settings = (
        flags.task_history_limit,
        flags.dispatcher_heartbeat,
        flags.archive_nodes_after,
        flags.remove_nodes_after,
        flags.cert_expiry,
        flags.autolock,
        flags.log_driver,
        flags.log_opt,
        flags.default_addr_pool,
        flags.default_addr_pool_mask_length,
        *get_setting_flag_values(flags),
        flags.external_ca,
        flags.resume,
    )
    rotated = flags.rotate_join_token or flags.rotate_unlock_key
    if not any(value is not None for value in settings) and not rotated:
        raise UsageError(
            "there is nothing to change: no update flags were given", "see `swarmctl cluster update --help`"
        )
    ttl_s, uses = _parse_join_token_limits(reading, flags)
    old = await context.client.clusters.get(flags.name)
    changed = _apply_update_flags(reading, old.spec, flags)
    reading.raise_if_errors()
    cluster = old
    if any(value is not None for value in settings):
        cluster = await context.client.clusters.update(
            flags.name,
            lambda spec: _apply_update_flags(ErrorCollector(), spec, flags),
            disable_autolock=old.spec.auto_lock_managers and not changed.auto_lock_managers,
        )
    new_secrets: list[str] = []
    if flags.rotate_join_token:
        cluster = await context.client.clusters.rotate_tokens(
            flags.name,
            worker="worker" in flags.rotate_join_token,
            manager="manager" in flags.rotate_join_token,
            ttl_s=ttl_s,
            uses=uses,
        )
        tokens = cluster.root_ca.join_tokens
        new_secrets += [getattr(tokens, role) for role in dict.fromkeys(flags.rotate_join_token)]
    if flags.rotate_unlock_key:
        cluster = await context.client.clusters.rotate_unlock_key(flags.name)
        new_secrets.append(await context.client.clusters.unlock_key())
    result = "cluster updated" if context.output.out.isatty() else cluster.id
    for line in [to_json(cluster)] if flags.json else new_secrets or [result]:
        context.output.print_line(line)


def _parse_join_token_limits(reading: ErrorCollector, flags: argparse.Namespace) -> tuple[float, int]:
    for flag, value in (("--token-ttl", flags.token_ttl), ("--token-uses", flags.token_uses)):
        if value is not None and not flags.rotate_join_token:
            reading.add_error(flag, "only applies to a new token", value, "add --rotate-join-token")
    ttl_s = reading.parse_or_default(parsing.parse_duration_s, flags.token_ttl, "--token-ttl", 0.0)
    return ttl_s, reading.parse_or_default(parsing.parse_int, flags.token_uses, "--token-uses", 0)


def _apply_update_flags(reading: ErrorCollector, spec: ClusterSpec, flags: argparse.Namespace) -> ClusterSpec:
    spec = with_resumed(apply_setting_flags(reading, spec, flags), flags.resume or ())
    history = reading.parse_or_default(
        parsing.parse_signed_int,
        flags.task_history_limit,
        "--task-history-limit",
        spec.orchestration.task_history_retention_limit,
    )
    heartbeat_s = reading.parse_or_default(
        parsing.parse_duration_s,
        flags.dispatcher_heartbeat,
        "--dispatcher-heartbeat",
        spec.dispatcher.heartbeat_period_s,
    )
    orchestration = replace(
        spec.orchestration,
        task_history_retention_limit=history,
        archive_nodes_after_s=reading.parse_or_default(
            parsing.parse_duration_s,
            flags.archive_nodes_after,
            "--archive-nodes-after",
            spec.orchestration.archive_nodes_after_s,
        ),
        ghost_nodes_after_s=reading.parse_or_default(
            parsing.parse_duration_s,
            flags.remove_nodes_after,
            "--remove-nodes-after",
            spec.orchestration.ghost_nodes_after_s,
        ),
    )
    expiry_s = reading.parse_or_default(
        parsing.parse_duration_s, flags.cert_expiry, "--cert-expiry", spec.ca.node_cert_expiry_s
    )
    autolock = reading.parse_or_default(parsing.parse_bool, flags.autolock, "--autolock", spec.auto_lock_managers)
    size = flags.default_addr_pool_mask_length
    pools = replace(
        spec.networking,
        default_address_pools=tuple(flags.default_addr_pool or spec.networking.default_address_pools),
        subnet_size=reading.parse_or_default(
            parsing.parse_int, size, "--default-addr-pool-mask-length", spec.networking.subnet_size
        ),
    )
    signers = tuple(map(read_external_ca, flags.external_ca)) if flags.external_ca else spec.ca.external_cas
    changed = replace(
        spec,
        networking=pools,
        auto_lock_managers=autolock,
        log_driver=changed_log_driver(reading, spec.log_driver, flags),
        orchestration=orchestration,
        dispatcher=replace(spec.dispatcher, heartbeat_period_s=heartbeat_s),
        ca=replace(spec.ca, node_cert_expiry_s=expiry_s, external_cas=signers),
    )
    # Don't validate the stored external CAs, whose auth keys are redacted.
    given = replace(changed.ca, external_cas=signers if flags.external_ca else ())
    reading.problems += validate_cluster_spec(replace(changed, ca=given))
    return changed


COMMANDS = (
    _inspect_cluster,
    _show_or_rotate_join_token,
    _list_clusters,
    _rotate_root_ca,
    _show_or_rotate_unlock_key,
    _update_cluster,
)
