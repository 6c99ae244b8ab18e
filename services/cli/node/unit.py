"""Starts a node through its systemd unit, for ``supervisor up`` on a host where a unit runs that node.

Otherwise, the node would run in the user's terminal and stop with it, while its unit stays inactive. The Debian
package runs this module as a program, to record a 0.5.0 node, which wrote no record, before that node restarts.
"""

from __future__ import annotations

import sys

from swarmbus.cli.node.detached import wait_for_unit_node
from swarmbus.kit.bus.local_connect import is_listening
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.lifecycle.exit_codes import ExitCode
from swarmbus.kit.runtime.clock import SystemClock
from swarmbus.operations.provision.remote_install import (
    UNIT,
    find_last_exit_reason,
    get_state_dir,
    has_node_identity,
    run_and_get_error,
    run_and_get_output,
)
from swarmbus.supervisor.config import NodeSettings
from swarmbus.supervisor.shell.layout import Layout
from swarmbus.supervisor.shell.unit_record import record_node, write_start_request


def start_unit(settings: NodeSettings) -> tuple[int, str]:
    """Start the node's unit, and wait until the node is ready. Raises FailedPrecondition or DeadlineExceeded."""
    unit, started_at = settings.launch.unit, f"@{int(SystemClock().wall())}"
    down = f"supervisor down --state-dir {settings.state_dir}"
    if is_listening(settings.supervisor_socket):
        raise FailedPrecondition(f"the node in {settings.state_dir} is already running: first run `{down}`")
    if settings.force_new_cluster:
        Layout(settings.state_dir).rearm_force_new_cluster()
    request = write_start_request(unit, _build_request(settings))
    try:
        # Restart instead of start, because the unit may be between two failed attempts.
        error = run_and_get_error("systemctl", "restart", unit)
        pid = int(run_and_get_output("systemctl", "show", "--value", "--property=MainPID", unit) or 0)
        node_id = wait_for_unit_node(settings, pid, unit) if pid and not error else ""
    finally:
        request.unlink(missing_ok=True)
    if not node_id:
        reason = find_last_exit_reason(started_at, unit) or error or "the node exited"
        raise FailedPrecondition(f"{unit} failed to start: {reason}")
    print(f"node {node_id} is ready, and runs as {unit}; for its log, run `journalctl -u {unit}`")
    return ExitCode.OK, ""


def _build_request(settings: NodeSettings) -> dict[str, str]:
    """Return the options for this start. A new node gets none of the join options in the unit's configuration."""
    request = {} if settings.has_joined_cluster else {"join_addr": "", "join_token": ""}
    request |= {**settings.launch.request, "state_dir": str(settings.state_dir), "join_token_file": ""}
    if settings.join_token:
        request["join_token"] = settings.join_token.get_secret_value()
    if settings.unlock_key:
        request |= {"unlock_key": settings.unlock_key.get_secret_value(), "unlock_key_file": ""}
    return request


def record_installed_node(*, is_upgrade: bool) -> None:
    """Record the node of the standard unit. An enabled unit has one, even if its directory isn't mounted right now."""
    state_dir = get_state_dir({})
    is_used = any(not run_and_get_error("systemctl", check, UNIT) for check in ("is-enabled", "is-active"))
    if is_used and (is_upgrade or has_node_identity(state_dir)):
        record_node(UNIT, state_dir)


if __name__ == "__main__":
    record_installed_node(is_upgrade=any(sys.argv[1:]))
