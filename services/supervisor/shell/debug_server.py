"""Serves debug information about the node's processes on the loopback address in ``--listen-debug``.

The supervisor queries each child on the child's own debug socket (``kit/runtime/telemetry/debug_dump.py``), which
responds even while the child's event loop is blocked. For a child that can't respond at all, the overview shows the
kernel's process status.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from pathlib import Path

from swarmbus.kit.bus.ports import parse_address
from swarmbus.kit.messages.supervise import StatusReply
from swarmbus.kit.runtime.telemetry import debug_dump
from swarmbus.kit.runtime.telemetry.http_server import HttpListener, PageResponse

RESPONSE_TIMEOUT_S = 5.0
RESPONSE_BYTES_MAX = 16 << 20
SUPERVISOR = "supervisor"


class DebugServer:
    def __init__(self, status: Callable[[], StatusReply], run_dir: Path) -> None:
        self._status = status
        self._run_dir = run_dir
        self._http = HttpListener("debug", self._render_page)

    async def open(self, address: str) -> None:
        """Listen on the address, if there is one. Raises FailedPrecondition on failure."""
        if address:
            await self._http.open(*parse_address(address, path="listen_debug"))

    async def close(self) -> None:
        """Close the server. Idempotent."""
        await self._http.close()
        for each in self._status().processes:
            debug_dump.get_debug_socket_path(self._run_dir, each.process).unlink(missing_ok=True)

    async def _render_page(self, path: str) -> PageResponse:
        """Return the overview or a report, such as ``/stacks`` for all processes or ``/stacks/raft`` for one."""
        report_name, _, wanted = path.strip("/").partition("/")
        pids = {SUPERVISOR: self._status().pid, **{each.process: each.pid for each in self._status().processes}}
        if not report_name:
            return PageResponse(self._render_overview(pids))
        names = [name for name in pids if wanted in {"", name}]
        if report_name not in debug_dump.DUMPS or not names:
            return PageResponse("page not found: / lists all pages\n", status=HTTPStatus.NOT_FOUND)
        reports = await asyncio.gather(*(self._fetch_debug_report(name, report_name) for name in names))
        return PageResponse(
            "".join(f"== {name} {pids[name]}\n{text}\n" for name, text in zip(names, reports, strict=True))
        )

    def _render_overview(self, pids: dict[str, int]) -> str:
        rows = [f"{name:<12} {pid:>8}  {_summarize_proc_status(pid)}" for name, pid in pids.items()]
        pages = [f"/{report_name}  /{report_name}/PROCESS" for report_name in debug_dump.DUMPS]
        return "\n".join((*rows, "", *pages, ""))

    async def _fetch_debug_report(self, name: str, report_name: str) -> str:
        if name == SUPERVISOR:
            return debug_dump.render_debug_dump(report_name, asyncio.get_running_loop())
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                path = debug_dump.get_debug_socket_path(self._run_dir, name)
                reader, writer = await asyncio.open_unix_connection(path, limit=RESPONSE_BYTES_MAX)
                with closing(writer):
                    writer.write(f"{report_name}\n".encode())
                    return (await reader.read(-1)).decode(errors="replace")
        except (OSError, TimeoutError) as error:
            return (
                f"no response ({str(error) or 'timed out'}): the process has not started, is stopped, or is in a "
                "long-running operation\n"
            )


def _summarize_proc_status(pid: int) -> str:
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    except OSError:
        return "has exited"
    facts = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
    return f"{facts['State']}, {facts['Threads']} threads, {' '.join(facts.get('VmRSS', '0 kB').split())}"
