"""``supervisor``: starts, stops, inspects, and diagnoses this host's node, and removes it from the cluster.

Every flag of ``up`` is a field of the node's settings, and is documented there. Invariant: an error prints one line on
standard error, exits with the matching code, and changes nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import select
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from swarmbus import VERSION
from swarmbus.cli import GC_THRESHOLD
from swarmbus.cli.formatting.output import run_with_safe_streams
from swarmbus.cli.framework.help_pages import format_help_page, setting_metavar
from swarmbus.cli.framework.parser import add_boolean_flag, create_help_formatter
from swarmbus.cli.node.ignored_settings import find_ignored_settings
from swarmbus.cli.node.progress import open_cli_message_bus, query_status
from swarmbus.cli.node.secret_arguments import reexec_without_secrets, setting_name_to_flag
from swarmbus.kit.bus.api import LocalAddress
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, Problem, SwarmError, Unavailable
from swarmbus.kit.lifecycle.exit_codes import ExitCode, exit_code_from_error
from swarmbus.kit.lifecycle.settings import ENVIRONMENT_PREFIX
from swarmbus.kit.messages import supervise
from swarmbus.kit.messages.method import Empty
from swarmbus.kit.model.security.tokens import parse_token
from swarmbus.kit.model.security.unlock_key import parse_unlock_key
from swarmbus.kit.model.syntax.flatten import get_wire_fields, to_json_value
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.kit.runtime.host.processes import hide_from_oom_killer
from swarmbus.kit.runtime.text_files import read_input_line
from swarmbus.spec.flags.checking_parser import CheckingParser
from swarmbus.supervisor.config import OPTIONS, SECRETS, NodeSettings, parse_grace_period_s

_EPILOG = f'You can also set each option as an environment variable {ENVIRONMENT_PREFIX}<NAME>, such as {ENVIRONMENT_PREFIX}STATE_DIR, or as\na key in a TOML settings file, such as state_dir = "/var/lib/swarmbus". Flags override the environment, which overrides the file.\nA node remembers its options for later starts, except secrets and one-time actions. To remove one, pass an empty value.'

RAFT_TOOL = "swarmbus.raft.tool"
_GARBAGE_OBJECTS = 700
"""The supervisor's garbage collection threshold, which commands raise while they import modules."""


class _Parser(CheckingParser):
    """Reports each usage error in one line, with a suggestion for a misspelled flag."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(formatter_class=create_help_formatter, allow_abbrev=False, **settings)

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        return format_help_page(self)

    def error(self, message: str) -> NoReturn:
        self.exit(ExitCode.USAGE, f"{self.prog}: {message}; see `{self.prog} --help`\n")

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Reject unknown arguments here, where the subcommand's flags are available for suggestions."""
        known, unknown = super().parse_known_args(args, namespace)
        if unknown:
            import difflib  # noqa: PLC0415 - only needed for errors

            flags = [*action.option_strings for action in self._actions]
            close = difflib.get_close_matches(unknown[0].split("=")[0], flags, n=1)
            hint = f": did you mean {close[0]}?" if close else ""
            self.error(f"unknown argument {unknown[0]}{hint}")
        return known, unknown


def main() -> NoReturn:
    """Run the command, and exit without finalizing the interpreter.

    Finalization takes 0.1 s, and only frees resources that the kernel frees at exit anyway.
    """
    gc.set_threshold(GC_THRESHOLD)
    os._exit(run_with_safe_streams(partial(run, sys.argv[1:])))


def run(given: Sequence[str]) -> int:
    """Run a command line and return the exit code. Secrets are removed from this process's arguments."""
    parsed = build_argument_parser().parse_args(given)
    if not hasattr(select, "epoll"):
        sys.stderr.write("supervisor: nodes run only on Linux: to set up a Linux host, run `swarmctl init HOST`\n")
        return ExitCode.USAGE
    secrets = {name: value for name in SECRETS if (value := getattr(parsed, f"set_{name}", None))}
    # If secrets were passed as flags, the process re-executes itself without those flags. Print only the warnings about
    # those flags now, because the new process prints the others.
    secret_flags = [f"{setting_name_to_flag(name)} " for name in secrets]
    _print_warnings(each for each in parsed.warnings if not secrets or any(flag in f"{each} " for flag in secret_flags))
    reexec_without_secrets(secrets)
    try:
        code, reason = parsed.verb(parsed)
    except SwarmError as error:
        code, reason = exit_code_from_error(error), str(error)
    except KeyboardInterrupt:
        code, reason = ExitCode.CRASH, "interrupted"
    if reason:
        sys.stderr.write(f"supervisor: {reason}\n")
    return int(code)


def _print_warnings(warnings: Iterable[str]) -> None:
    # Omit the prefix "supervisor: ", which marks the reason for a failure to programs that read this output.
    sys.stderr.writelines(f"warning: {each}\n" for each in warnings)
    sys.stderr.flush()


def build_argument_parser() -> argparse.ArgumentParser:
    parser = _Parser(prog="supervisor", description="Run this host's node of a cluster.")
    parser.add_argument("-v", "--version", action="version", version=f"swarmbus {VERSION}")
    subcommands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    up = subcommands.add_parser(
        "up",
        help="run a node: create a cluster, join one, or restart the node in the state directory",
        description="Run a node in the foreground until SIGINT or SIGTERM. A second signal forces it to exit. If the node "
        "has a systemd unit, and you change none of its options, start that unit instead.",
        epilog=_EPILOG,
    )
    up.set_defaults(verb=_run_up_command)
    up.add_argument("-v", "--version", action="version", version=f"swarmbus {VERSION}")
    help_text = "run in the background, and return when the node is ready or has failed; logs are written to"
    add_boolean_flag(up, "--detach", help=f"{help_text} STATE_DIR.log")
    up.add_argument("--settings-file", type=Path, metavar="FILE", help="TOML settings file")
    _add_setting_flags(up)
    down = subcommands.add_parser("down", help="stop the running node and wait until it exits")
    down.set_defaults(verb=_run_down_command)
    add_boolean_flag(down, "--tasks", help="also stop the node's tasks, which otherwise keep running")
    down.add_argument(
        "--grace-period",
        dest="back_within",
        metavar="DURATION",
        help="how long the cluster waits for the node before restarting its tasks elsewhere (default: --restart-grace)",
    )
    status = subcommands.add_parser("status", help="show the running node and its processes")
    status.set_defaults(verb=_run_status_command)
    add_boolean_flag(status, "--json", help="print JSON instead of a table")
    doctor = subcommands.add_parser(
        "doctor",
        help="check this host for problems and suggest fixes",
        description="Check ports, addresses, clocks, disk, certificate, managers, and the container "
        "engine without changing "
        "anything. The node doesn't have to be running. Exits with "
        "code 1 if there is a problem.",
        epilog=_EPILOG,
    )
    doctor.set_defaults(verb=_run_doctor_command)
    doctor.add_argument("--settings-file", type=Path, metavar="FILE", help="TOML settings file")
    add_boolean_flag(doctor, "--json", help="print JSON instead of text")
    _add_setting_flags(doctor)
    unlock = subcommands.add_parser("unlock", help="unlock a manager with the key from standard input")
    unlock.set_defaults(verb=_run_unlock_command)
    leave_parser = subcommands.add_parser(
        "leave",
        help="leave the cluster permanently: move the tasks, stop the node, and empty its state directory",
        description="Leave the cluster permanently. A manager is demoted first. Then the tasks move to "
        "other nodes, the node "
        "stops and is removed from the cluster, and its state directory is emptied. The data of named volumes is "
        "retained.",
    )
    leave_parser.set_defaults(verb=_run_leave_command)
    add_boolean_flag(
        leave_parser,
        "--force",
        help="stop the tasks immediately instead of moving them, even on a manager or a stopped node, "
        "and abandon the volumes that are pinned to the node",
    )
    _add_setting_flag(leave_parser, "unlock_key")
    _add_setting_flag(leave_parser, "unlock_key_file")
    for verb in (down, leave_parser):
        verb.add_argument(
            "--engine-addr",
            dest="set_engine_addr",
            metavar=setting_metavar("engine_addr"),
            help="container engine that runs the node's tasks (default: the engine that the node last used)",
        )
    leave_parser.declare_conflict("--unlock-key", "--unlock-key-file")
    down.declare_requirement("--engine-addr", requires="--tasks")
    for verb in (down, status, unlock, leave_parser):
        _add_setting_flag(verb, "state_dir")
    _add_raft_subcommand(subcommands)
    return parser


_SHORT = {"state_dir": "-d", "log_level": "-l"}


def _add_setting_flags(parser: CheckingParser) -> None:
    for name in OPTIONS:
        _add_setting_flag(parser, name)
    for flag in map(setting_name_to_flag, SECRETS):
        parser.declare_conflict(flag, f"{flag}-file")


def _add_setting_flag(parser: argparse.ArgumentParser, name: str) -> None:
    """Add the flag for a setting.

    Values remain strings, because the settings model parses and validates every source.
    """
    option = OPTIONS[name]
    flags = [setting_name_to_flag(name), *([_SHORT[name]] if name in _SHORT else [])]
    description = option.description
    extra: dict[str, Any] = {"dest": f"set_{name}", "default": None}
    if option.kind is bool:
        parser.add_argument(*flags, action="store_const", const="true", help=description, **extra)
        return
    is_repeatable = isinstance(option.default, tuple)
    default = option.default
    if default not in ("", (), 0) and name not in SECRETS:
        description = f"{description} (default {getattr(default, 'value', default)})"
    parser.add_argument(
        *flags,
        metavar=setting_metavar(name),
        action="append" if is_repeatable else "store",
        help=description.replace("%", "%%"),
        **extra,
    )


def _get_setting_flags(parsed: argparse.Namespace) -> dict[str, object]:
    return {
        name.removeprefix("set_"): tuple(value) if isinstance(value, list) else value
        for name, value in vars(parsed).items()
        if name.startswith("set_") and value is not None
    }


def _load_settings_of_command_line(args: list[str]) -> NodeSettings:
    from swarmbus.supervisor.settings_reader import load_startup_settings  # noqa: PLC0415 - slow to import

    parsed = build_argument_parser().parse_args(args)
    return load_startup_settings(_get_setting_flags(parsed), parsed.settings_file)


def _load_node_settings(parsed: argparse.Namespace) -> NodeSettings:
    """Return a command's settings. Those of ``up`` and ``doctor`` include the options that the node remembers."""
    from swarmbus.supervisor import settings_reader  # noqa: PLC0415 - the settings reader is slow to import

    flags = _get_setting_flags(parsed)
    try:
        if hasattr(parsed, "settings_file"):
            settings = settings_reader.load_startup_settings(flags, parsed.settings_file)
        else:
            settings = settings_reader.load_node_settings(flags, None)
        file_secrets = [name for name in SECRETS if hasattr(parsed, f"set_{name}_file")]
        settings = settings_reader.load_secret_files(settings, flags, file_secrets)
        token = settings.join_token.get_secret_value()
        if token:
            parse_token(token)
        key = settings.unlock_key.get_secret_value()
        if key:
            parse_unlock_key(key)
    except InvalidArgument as error:
        raise InvalidArgument.of(tuple(_use_flag_name_in_problem(problem) for problem in error.problems)) from None
    return settings


def _load_startup_settings(parsed: argparse.Namespace) -> NodeSettings:
    settings = _load_node_settings(parsed)
    _print_warnings(find_ignored_settings(settings, {each.name for each in parsed.given.values()}))
    if settings.launch.to_store is None and not settings.launch.unit:
        _print_warnings(
            ["the options differ from those of the node's systemd unit, so it runs outside the unit this time"]
        )
    return settings


def _use_flag_name_in_problem(problem: Problem) -> Problem:
    if problem.path not in {*OPTIONS, "settings_file"}:
        return problem
    return msgspec.structs.replace(problem, path=setting_name_to_flag(problem.path))


def _existing_node_settings(parsed: argparse.Namespace) -> NodeSettings:
    """Return the settings of an existing node. Raises FailedPrecondition if it belongs to another user."""
    settings = _load_node_settings(parsed)
    path = settings.state_dir
    if os.path.lexists(path) and not os.access(path, os.R_OK | os.X_OK, effective_ids=True):
        raise FailedPrecondition(f"cannot access {path}: only root and the node's own user can control it, so try sudo")
    return settings


def _settings_for_teardown(parsed: argparse.Namespace) -> NodeSettings:
    """Return the settings of an existing node, with its own container engine unless the user specifies one."""
    from swarmbus.supervisor.shell.engine_record import read_last_engine_address  # noqa: PLC0415 - keeps --help fast

    settings = _existing_node_settings(parsed)
    if parsed.set_engine_addr or settings.engine_addr != OPTIONS["engine_addr"].default:
        return settings
    return msgspec.structs.replace(settings, engine_addr=read_last_engine_address(settings) or settings.engine_addr)


def _run_up_command(parsed: argparse.Namespace) -> tuple[int, str]:
    from swarmbus.supervisor.settings_subprocess import SettingsSubprocess  # noqa: PLC0415 - keeps --help fast
    from swarmbus.supervisor.shell.unit_record import find_recorded_unit, is_started_by_unit  # noqa: PLC0415

    if parsed.detach and (parsed.set_unlock_key_file or os.environ.get(f"{ENVIRONMENT_PREFIX}UNLOCK_KEY_FILE")):
        # Read the unlock key file now. An upgrade restarts the node with the same arguments and environment, and the
        # file may no longer exist by then.
        settings = _load_node_settings(parsed)
        secrets = {name: getattr(settings, name).get_secret_value() for name in SECRETS}
        reexec_without_secrets(secrets | {f"{name}_file": "" for name in SECRETS})
    read_settings: Callable[[], NodeSettings] = partial(_load_startup_settings, parsed)
    state_dir = parsed.set_state_dir or os.environ.get(f"{ENVIRONMENT_PREFIX}STATE_DIR") or OPTIONS["state_dir"].default
    if not is_started_by_unit() and find_recorded_unit(Path(state_dir)):
        from swarmbus.cli.node.unit import start_unit  # noqa: PLC0415 - only needed on a host with a unit

        settings = SettingsSubprocess(read_settings).wait_for_settings()
        if settings.launch.unit:
            return start_unit(settings)
        read_settings = partial(msgspec.structs.replace, settings)  # Standard input can be read only once.
    if not parsed.detach:
        return _run_node(SettingsSubprocess(read_settings).wait_for_settings)
    from swarmbus.cli.node.detached import run_detached  # noqa: PLC0415 - only needed for --detach

    return run_detached(read_settings, _run_node)


def _run_node(get_settings: Callable[[], NodeSettings]) -> tuple[int, str]:
    from swarmbus.supervisor.shell.children import child_environment  # noqa: PLC0415 - keeps --help fast
    from swarmbus.supervisor.shell.fork_server_client import start_fork_server  # noqa: PLC0415

    hide_from_oom_killer()
    # Start the fork server first, so that it loads its code while this process loads its own.
    fork_server = start_fork_server(child_environment({}))
    try:
        from swarmbus.supervisor.shell.run import run_node  # noqa: PLC0415

        gc.freeze()  # Imported objects are never freed.
        gc.set_threshold(_GARBAGE_OBJECTS)
        settings = get_settings()
    except BaseException:
        fork_server.stop()
        raise
    return run_node(settings, fork_server=fork_server)


def _run_down_command(parsed: argparse.Namespace) -> tuple[int, str]:
    settings = _settings_for_teardown(parsed)
    back_within_s = 0.0
    if parsed.back_within is not None:
        if parsed.tasks:
            return ExitCode.USAGE, "--grace-period cannot be combined with --tasks, which stops the tasks"
        back_within_s = parse_grace_period_s(parsed.back_within, "--grace-period")
    from swarmbus.cli.node.down import down  # noqa: PLC0415 - slow to import
    from swarmbus.supervisor.shell.stored_options import OPTIONS_FILE  # noqa: PLC0415

    if not (settings.state_dir / OPTIONS_FILE).exists():
        from swarmbus.cli.node.previous_options import store_running_options  # noqa: PLC0415 - rarely needed

        store_running_options(settings.state_dir, _load_settings_of_command_line)
    try:
        asyncio.run(down(settings, tasks=parsed.tasks, back_within_s=back_within_s, report=print))
    except Unavailable:
        return _node_not_running_result(settings)
    return ExitCode.OK, ""


def _run_unlock_command(parsed: argparse.Namespace) -> tuple[int, str]:
    from getpass import getpass  # noqa: PLC0415 - a running node doesn't need it

    settings = _existing_node_settings(parsed)
    try:
        key = getpass("Unlock key: ") if sys.stdin.isatty() else read_input_line()
    except OSError as error:
        return ExitCode.USAGE, f"cannot read the unlock key from standard input: {error.strerror}"
    parse_unlock_key(key)

    async def send_unlock_key() -> int:
        async with open_cli_message_bus() as bus:
            connection = await bus.dial(LocalAddress(path=settings.supervisor_socket))
            pid = (await connection.call(supervise.STATUS, Empty())).pid
            await connection.call(supervise.UNLOCK, supervise.UnlockRequest(unlock_key=key.strip()))
        return pid

    try:
        pid = asyncio.run(send_unlock_key())
    except Unavailable:
        return _node_not_running_result(settings)
    from swarmbus.cli.node.detached import wait_ready_after_unlock  # noqa: PLC0415 - rarely needed

    return wait_ready_after_unlock(settings.supervisor_socket, pid)


def _run_leave_command(parsed: argparse.Namespace) -> tuple[int, str]:
    settings = _settings_for_teardown(parsed)
    from swarmbus.cli.node.leave import leave_cluster  # noqa: PLC0415 - slow to import

    asyncio.run(leave_cluster(settings, force=parsed.force, report=print))
    return ExitCode.OK, ""


def _run_status_command(parsed: argparse.Namespace) -> tuple[int, str]:
    settings = _existing_node_settings(parsed)

    async def fetch_status() -> supervise.StatusReply:
        async with open_cli_message_bus() as bus:
            return await query_status(bus, settings.supervisor_socket)

    try:
        status = asyncio.run(fetch_status())
    except Unavailable:
        return _node_not_running_result(settings)
    print(_format_json(get_wire_fields(status)) if parsed.json else _format_status(status))
    return ExitCode.OK, ""


def _run_doctor_command(parsed: argparse.Namespace) -> tuple[int, str]:
    settings = _load_node_settings(parsed)
    from swarmbus.cli.doctor.checks import run_checks as examine  # noqa: PLC0415 - slow to import
    from swarmbus.cli.doctor.findings import DiagnosticFinding, FindingSeverity, format_findings  # noqa: PLC0415

    async def run_checks() -> tuple[DiagnosticFinding, ...]:
        async with open_cli_message_bus() as bus:
            return await examine(settings, bus, SystemClock())

    findings = asyncio.run(run_checks())
    records = [to_json_value(each) for each in findings]
    print(_format_json(records) if parsed.json else "\n".join(format_findings(findings)))
    return ExitCode.CRASH if any(each.level is FindingSeverity.PROBLEM for each in findings) else ExitCode.OK, ""


def _node_not_running_result(settings: NodeSettings) -> tuple[int, str]:
    from swarmbus.cli.node.leftover_processes import describe_leftover_processes  # noqa: PLC0415 - keeps --help fast

    reason = f"no node is running with the state directory {settings.state_dir}"
    return ExitCode.UNREACHABLE, "\n".join([reason, *describe_leftover_processes(settings)])


def _format_status(status: supervise.StatusReply) -> str:
    expires = _format_time(status.certificate_not_after) if status.certificate_not_after else "-"
    heads = (
        ("node", status.node_id or "-"),
        ("cluster", status.cluster_id or "-"),
        ("role", status.role.value),
        ("state", status.state),
        ("remote api", status.remote_addr),
        ("control api", status.control_socket),
        ("certificate until", expires),
        *((("waits for", status.waits_for),) if status.waits_for else ()),
        *((("problem", status.problem),) if status.problem else ()),
    )
    rows = [("PROCESS", "PID", "STATE", "RESTARTS", "SINCE"), ("supervisor", str(status.pid), status.state, "0", "")]
    rows += [
        (each.process, str(each.pid or "-"), each.state, str(each.restarts), _format_time(each.since))
        for each in status.processes
    ]
    table = ("{:<12} {:>8}  {:<12} {:>8}  {}".format(*row).rstrip() for row in rows)
    return "\n".join((*(f"{name:<18} {value}" for name, value in heads), "", *table))


def _format_json(value: object) -> str:
    return msgspec.json.format(msgspec.json.encode(value), indent=2).decode()


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _add_raft_subcommand(subcommands: Any) -> None:
    """Add the ``raft`` subcommand, whose remaining arguments go to the Raft tool."""
    help_text = "inspect this manager's Raft store: status, log, snapshot, verify, recover"
    parser: argparse.ArgumentParser = subcommands.add_parser("raft", help=help_text, add_help=False, prefix_chars="\0")
    parser.set_defaults(verb=_run_raft_tool)
    parser.add_argument("rest", nargs=argparse.REMAINDER)


def _run_raft_tool(parsed: argparse.Namespace) -> tuple[int, str]:
    """Run the Raft tool as a subprocess. It belongs to the Raft process's package, which the CLI must not import."""
    from swarmbus.supervisor.settings_reader import load_node_settings  # noqa: PLC0415 - the settings reader is slow to import

    state_dir = str(load_node_settings({}, None).state_dir)
    environment = {**os.environ, f"{ENVIRONMENT_PREFIX}STATE_DIR": state_dir}
    done = subprocess.run([sys.executable, "-P", "-m", RAFT_TOOL, *parsed.rest], env=environment, check=False)
    return done.returncode, ""


if __name__ == "__main__":
    main()
