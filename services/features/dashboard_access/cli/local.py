"""Runs the dashboard on this computer until the user stops it, and hands out its sign-in links."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmbus.cli.framework.command_context import Context
from swarmbus.features.dashboard_access.cli.browser import select_browser, start_browser, write_redirect_page
from swarmbus.kit.model.security.users import TOKEN_BYTES
from swarmbus.kit.runtime import log
from swarmbus.kit.runtime.ids import SystemIds
from swarmbus.operations.reachability import find_public_host
from swarmbus.web.core.local_sessions import LocalSessions
from swarmbus.web.shell.peer_users import can_find_peer_uid
from swarmbus.web.shell.standalone import LOCAL_HOST, serve_locally

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


async def run_local_dashboard(context: Context, port: int, *, opens_browser: bool) -> None:
    await context.client.clusters.get(stale=True)  # Fail here if the node is a worker.
    log.set_up("dashboard", "error")  # The page reports rejected requests and lost connections.
    output, sessions = context.output, LocalSessions()
    users = list_trusted_uids(os.geteuid(), os.environ) if can_find_peer_uid() else None
    host, running = await find_public_host(context), list[str]()
    async with serve_locally(
        context.client.socket, port, sessions, users, public_host=host, running_operations=running
    ) as bound_port:

        def create_link() -> str:
            code = sessions.add_code(SystemIds().generate_secret("code", TOKEN_BYTES), context.clock.wall())
            return f"http://{LOCAL_HOST}:{bound_port}/#/login/{code}"

        def print_link() -> None:
            output.print_line(create_link())
            output.out.flush()

        with TemporaryDirectory(prefix="swarmctl-") as directory, _call_on_enter(print_link) as reads_terminal:
            is_opened = False
            if browser := select_browser(os.environ) if opens_browser else "":
                # Other users can read a browser's arguments, so pass the link itself only if they can't use it. Prefer
                # that to the file, which a Snap or Flatpak browser can't read.
                address = create_link() if users else write_redirect_page(Path(directory), create_link())
                is_opened = start_browser(browser, address)
            lead = "Opening the dashboard in your browser. If it doesn't appear, open" if is_opened else "Open"
            output.print_to_stderr(f"{lead} this link, which works once, within 10 minutes:")
            print_link()
            if not is_opened and (opens_browser or "SSH_CONNECTION" in os.environ):
                output.print_to_stderr(format_tunnel_hint(bound_port, os.environ))
            output.print_to_stderr(f"Press {'Enter for a new link, or ' if reads_terminal else ''}Ctrl+C to stop.")
            await wait_for_stop_signal(running, output.print_to_stderr)


def list_trusted_uids(own: int, environment: Mapping[str, str]) -> frozenset[int]:
    """Return the users who can sign in: this one, the one who ran sudo, and root, who can read this process anyway."""
    invoker = environment.get("SUDO_UID", "")
    return frozenset({own, 0, int(invoker) if invoker.isdecimal() else own})


def format_tunnel_hint(port: int, environment: Mapping[str, str]) -> str:
    user = environment.get("SUDO_USER") or environment.get("USER") or "USER"
    host = "".join(environment.get("SSH_CONNECTION", "").split()[2:3]) or socket.gethostname()
    return f"If your browser is on another computer, first run this there: ssh -N -L {port}:{LOCAL_HOST}:{port} {user}@{host}"


async def wait_for_stop_signal(running: Sequence[str], warn: Callable[[str], None]) -> None:
    """Wait for a signal to stop, so that the command closes its ssh connections and removes its files.

    While operations are ``running``, the first Ctrl+C only warns about them.
    """
    loop, stopped = asyncio.get_running_loop(), asyncio.Event()
    handled = [each for each in _STOP_SIGNALS if signal.getsignal(each) is not signal.SIG_IGN]
    warned: set[str] = set()

    def stop(number: int) -> None:
        if number != signal.SIGINT or warned.issuperset(running):
            stopped.set()
            return
        warned.update(running)
        warn(
            f"\nwarning: still running: {'; '.join(running)}\nWait for the result, or press Ctrl+C again to interrupt."
        )

    for number in handled:
        loop.add_signal_handler(number, stop, number)
    try:
        await stopped.wait()
    finally:
        for number in handled:
            loop.remove_signal_handler(number)


def _is_in_foreground() -> bool:
    with suppress(OSError):
        return os.tcgetpgrp(0) == os.getpgrp()
    return False


@contextmanager
def _call_on_enter(action: Callable[[], None]) -> Iterator[bool]:
    """Run an action for each line that is typed, and yield whether there is a terminal to type in."""
    if not _is_in_foreground():
        yield False
        return
    loop = asyncio.get_running_loop()

    def read_line() -> None:
        with suppress(OSError):
            # Reading in the background would suspend the command.
            if _is_in_foreground() and os.read(0, 4096):
                action()
                return
        loop.remove_reader(0)

    loop.add_reader(0, read_line)
    try:
        yield True
    finally:
        loop.remove_reader(0)
