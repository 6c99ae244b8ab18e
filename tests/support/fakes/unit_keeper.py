#!/usr/bin/env python3
"""A fake systemd for a test host. It runs one unit as described in systemd.service(5) and sd_notify(3).

It's installed as ``systemctl`` and ``journalctl``, and supports only the invocations that swarmbus uses. It needs only
the standard library. Its state is in the host's ``/run/unit``.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

STATE_DIR = Path("/run/unit")
LINK, LOADED, STATE, JOURNAL, INVOCATIONS = (
    STATE_DIR / name for name in ("link", "loaded", "state", "journal", "asked")
)
KEEPER, NOTIFY, GROUP = STATE_DIR / "keeper", STATE_DIR / "notify", STATE_DIR / "group"
NAME = "swarmbus.service"
TIMEOUT_S = 120.0


def install_systemd(directory: Path) -> Path:
    """Create a directory with this file as systemd's executables, and return it."""
    directory.mkdir()
    for name in ("systemctl", "journalctl"):
        Path(shutil.copy(__file__, directory / name)).chmod(0o755)
    return directory


def main(program: str, arguments: list[str]) -> int:
    STATE_DIR.mkdir(exist_ok=True)
    if program == "journalctl":
        sys.stdout.write(JOURNAL.read_text() if JOURNAL.exists() else "")
        return 0
    with INVOCATIONS.open("a") as file:
        file.write(" ".join(arguments) + "\n")
    options, (verb, *names) = (
        [argument for argument in arguments if argument[:2] == "--"],
        [argument for argument in arguments if argument[:2] != "--"],
    )
    if verb == "show":
        return show(options, names)
    checks = {"cat": LOADED.exists(), "is-enabled": LINK.exists()}
    checks |= {f"is-{name}": state()["ActiveState"] == name for name in ("active", "failed")}
    if verb in checks:
        return 0 if checks[verb] else 1
    if verb == "disable":
        LINK.unlink(missing_ok=True)
        LOADED.unlink(missing_ok=True)
    if verb == "enable" and not LINK.exists():
        LINK.write_text(names[0] if "/" in names[0] else f"/lib/systemd/system/{NAME}")
    if verb in {"enable", "daemon-reload"} and LINK.exists():
        LOADED.write_text(Path(LINK.read_text()).read_text())
    if verb in {"restart", "stop", "disable"}:
        stop()
    return start() if verb == "restart" or (verb == "enable" and "--now" in options) else 0


def state() -> dict[str, Any]:
    known = json.loads(STATE.read_text()) if STATE.exists() else {}
    return {
        "Version": "252",
        "SystemState": "running",
        "ActiveState": "inactive",
        "MainPID": 0,
        "NRestarts": 0,
        **known,
    }


def show(options: list[str], names: list[str]) -> int:
    known = state() if not names or names == [NAME] else {}
    for option in options:
        name = option.partition("=")[2]
        if option.startswith("--property"):
            sys.stdout.write(f"{known.get(name, '')}\n" if "--value" in options else f"{name}={known.get(name, '')}\n")
    return 0


def stop() -> None:
    """Stop only the main process, because the unit has ``KillMode=process``."""
    if KEEPER.exists():
        os.kill(int(KEEPER.read_text()), signal.SIGTERM)
        wait(lambda: not KEEPER.exists())


def start() -> int:
    """Return when the unit has started, or has failed for the first time."""
    JOURNAL.write_text("")
    STATE.write_text(json.dumps({"ActiveState": "activating"}))
    subprocess.Popen([sys.executable, __file__, "keep"], start_new_session=True, stdin=subprocess.DEVNULL,
                     stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # fmt: skip
    wait(lambda: state()["ActiveState"] != "activating" or state()["NRestarts"])
    if state()["ActiveState"] == "active":
        return 0
    sys.stderr.write(f"Job for {NAME} failed because the control process exited with error code.\n")
    return 1


def wait(condition: Any) -> None:
    end = time.monotonic() + TIMEOUT_S
    while not condition() and time.monotonic() < end:
        time.sleep(0.05)  # sleep: as systemd waits


class Keeper:
    """Runs the unit until it's stopped or fails permanently."""

    def __init__(self) -> None:
        lines = [line.split("=", 1) for line in LOADED.read_text().splitlines() if "=" in line and line[0] != "#"]
        self.unit = dict(lines)
        self.restarts, self.is_stopping, self.process = 0, False, None
        signal.signal(signal.SIGTERM, self.stop)
        KEEPER.write_text(str(os.getpid()))

    def stop(self, *_: object) -> None:
        self.is_stopping = True
        if self.process is not None:
            self.process.terminate()

    def run(self) -> None:
        while not self.is_stopping:
            code = self.once()
            prevents = self.unit["RestartPreventExitStatus"].split()
            if code == 0 or self.is_stopping or str(code) in prevents:
                self.write_state("inactive" if code == 0 or self.is_stopping else "failed")
                break
            self.restarts += 1
            self.write_state("activating")
            time.sleep(float(self.unit["RestartSec"]))  # sleep: as systemd waits
        KEEPER.unlink()

    def once(self) -> int:
        """Run the main process, and return its exit code."""
        if NOTIFY.exists():
            NOTIFY.unlink()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket, JOURNAL.open("a") as journal:
            notify_socket.bind(str(NOTIFY))
            notify_socket.settimeout(0.05)
            arguments = [
                "sh",
                "-c",
                'export SYSTEMD_EXEC_PID=$$; read -r _; exec "$@"',
                "sh",
                *self.unit["ExecStart"].split(),
            ]
            self.process = subprocess.Popen(
                arguments, env=self.variables(), cwd="/", stdin=subprocess.PIPE, stdout=journal, stderr=journal
            )
            GROUP.write_text(f"0::/system.slice/{NAME}\n")
            subprocess.run(["mount", "--bind", str(GROUP), f"/proc/{self.process.pid}/cgroup"], check=True)
            self.process.stdin.write(b"\n")
            self.process.stdin.close()
            self.write_state("activating")
            while self.process.poll() is None:
                try:
                    notification = notify_socket.recv(4096)
                except TimeoutError:
                    continue
                if b"READY=1" in notification and not self.is_stopping:
                    self.write_state("active")
            return self.process.returncode

    def variables(self) -> dict[str, str]:
        given = Path(self.unit["EnvironmentFile"].lstrip("-"))
        lines = shlex.split(given.read_text(), comments=True) if given.exists() else []
        return {"PATH": os.environ["PATH"], "NOTIFY_SOCKET": str(NOTIFY), **dict(line.split("=", 1) for line in lines)}

    def write_state(self, active: str) -> None:
        pid = self.process.pid if self.process is not None and self.process.poll() is None else 0
        fresh = STATE.with_suffix(".new")
        fresh.write_text(json.dumps({"ActiveState": active, "MainPID": pid, "NRestarts": self.restarts}))
        fresh.replace(STATE)


if __name__ == "__main__":
    if sys.argv[1:] == ["keep"]:
        Keeper().run()
    else:
        sys.exit(main(Path(sys.argv[0]).name, sys.argv[1:]))
