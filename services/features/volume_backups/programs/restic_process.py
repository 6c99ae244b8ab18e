"""Runs one restic process, and classifies and summarizes its errors.

The caller decides when to stop a process, because restic can hang: version 0.17 and later retry an unreachable
repository for 15 minutes, and every version waits indefinitely for a server that stops responding.

Errors are classified by their text, because every fatal error has exit code 1 before version 0.17. The regular
expressions in this module match the messages of restic 0.14 to 0.18.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final

from swarmbus.features.volume_backups.core.listings import ListingFailure
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.runtime.clock import SystemClock

POLL_INTERVAL_S: Final = 0.1
STOP_GRACE_S: Final = 3.0
"""Time for an interrupted restic to remove its lock."""
BUSY_TIME_WEIGHT: Final = 0.1
"""How much the time in which restic uses or waits for a CPU counts toward a stall. Deriving a key is slow by design."""
SUMMARY_LINES: Final = 3
SUMMARY_CHARACTERS: Final = 700
_CLOCK: Final = SystemClock()
_CLEAR_LINE: Final = "\x1b[2K"
_RETRY: Final = re.compile(r"returned error, retrying after [^:]+: (.*)")
_RECOVERED: Final = "operation successful after"
_PERMANENT: Final = re.compile(r"\((403|507)\)")
"""HTTP statuses that a retry doesn't fix. restic 0.14 retries them anyway."""
_NO_SPACE: Final = re.compile(r"\(507\)|no space left|quota exceeded", re.IGNORECASE)
_LOCKED: Final = "repository is already locked"
_LOCK_AGE: Final = re.compile(r"lock was created at [\d :-]+\((?:(\d+)h)?(?:(\d+)m)?([\d.]+)s ago\)")
_MISSING: Final = re.compile(r"(unable to open config file|Stat\(<config/).*(does not exist|no such file)")
_UNREACHABLE: Final = re.compile(
    r"dial tcp|connection (refused|reset|lost|closed|timed out)|broken pipe|i/o timeout|request timeout|no route to host"
    r"|network is unreachable|unable to start the sftp session|ssh command exited|\(502\)|tls: |\": (unexpected )?EOF",
    re.IGNORECASE,
)
_DENIED: Final = re.compile(r"\((401|403|502|503|504)\)|permission denied|access denied", re.IGNORECASE)
_WRONG_KEY: Final = "wrong password or no key found"
_REJECTED_LOGIN: Final = re.compile(
    r"\((401|403)\)|access denied|permission denied|access key id|signature we calculated|no credentials found"
    r"|token (has expired|included in the request is invalid)|\b(unauthorized|forbidden)\b",
    re.IGNORECASE,
)
_DAMAGED: Final = re.compile(r"repository contains errors|LoadIndex returned errors")
_NOISE: Final = re.compile(
    r"\s|$|Is there a repository|(rest|s3|sftp):\S+$|github\.com/|main\.|runtime\.|golang\.org/|signal \w+ received"
    r"|lock was created|storage ID|the `unlock` command|.*context canceled"
)
"""Matches error output to omit from summaries: stack traces, usage hints, and messages caused by an interrupt."""
_SSH_PREFIX: Final = "subprocess ssh: "
_UNKNOWN_SSH_FAILURE: Final = "ssh could not connect or log in to the server"
_INVALID_SSH_KEY: Final = re.compile(r'Load key "[^"]*": (error in libcrypto|invalid format)')
_PASSWORD: Final = re.compile(r"(?<=://)[^/@\s]*:[^/@\s]*@")


class ResticProcess:
    """A running or finished restic command."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        directory: Path | None,
        ssh_log: IO[str] | None = None,
    ) -> None:
        """Start the command; raises FailedPrecondition if restic isn't installed. ``wait`` reads and closes ``ssh_log``."""
        self._ssh_log = ssh_log
        try:
            self._process = subprocess.Popen(
                command,
                env=environment,
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                encoding="utf-8",
                errors="replace",
            )
        except FileNotFoundError as error:
            if error.filename != command[0]:
                raise
            raise FailedPrecondition("restic is not installed on this node: run `apt install restic` there") from None
        self.output: list[str] = []
        """Lines of standard output, without progress reports."""
        self.errors: list[str] = []
        """Lines of standard error."""
        self.progress_at = _CLOCK.monotonic()
        """When the process started or last reported that it read more data."""
        self.is_retrying = False
        """Whether a request to the repository has failed and none has recovered since."""
        self.is_stalled = False
        """Whether ``wait`` stopped the process for lack of progress."""
        self._is_hopeless = False
        self._progress: object = None
        self._readers = [
            threading.Thread(target=_read_lines, args=each, daemon=True)
            for each in ((self._process.stdout, self._on_stdout_line), (self._process.stderr, self._on_stderr_line))
        ]
        for reader in self._readers:
            reader.start()

    def wait(self, interval_s: float, may_continue: Callable[[ResticProcess], bool]) -> None:
        """Wait for the process to exit.

        After each ``interval_s`` without progress, call ``may_continue``, and stop the process if it returns False.
        """
        checked_at = polled_at = self.progress_at
        try:
            while not self._is_hopeless and not self._exits_within(POLL_INTERVAL_S):
                progress_at, now = self.progress_at, _CLOCK.monotonic()
                excused_s = (now - polled_at) * (1 - BUSY_TIME_WEIGHT) if self._is_runnable() else 0
                checked_at = max(progress_at, checked_at + excused_s)
                if now - checked_at > interval_s:
                    if not may_continue(self) and self.progress_at == progress_at and self._process.poll() is None:
                        self.is_stalled = True
                        break
                    checked_at = _CLOCK.monotonic()
                polled_at = _CLOCK.monotonic()
        finally:
            self._process.send_signal(signal.SIGINT)  # The signal has no effect if the process has already exited.
            if not self._exits_within(STOP_GRACE_S):
                self._process.kill()
                self._process.wait()
            for reader in self._readers:
                reader.join()
            if self._ssh_log:
                with self._ssh_log as log:
                    self.errors += [_SSH_PREFIX + line.rstrip() for line in log]

    @property
    def code(self) -> int:
        """The exit code. It is never 0 for a process that was stopped."""
        return self._process.returncode or int(self.is_stalled or self._is_hopeless)

    @property
    def is_repository_locked(self) -> bool:
        return any(_LOCKED in line for line in self.errors)

    @property
    def is_repository_locked_exclusively(self) -> bool:
        return any(f"{_LOCKED} exclusively" in line for line in self.errors)

    @property
    def lock_age_s(self) -> float:
        """The time since the lock that blocked restic was created or refreshed, or 0 if that is unknown."""
        found = next(filter(None, map(_LOCK_AGE.search, self.errors)), None)
        return 0.0 if found is None else 3600 * int(found[1] or 0) + 60 * int(found[2] or 0) + float(found[3])

    @property
    def is_repository_missing(self) -> bool:
        """Whether the destination responded that it has no such repository."""
        # S3 also reports an unknown access key with "does not exist".
        return any(_MISSING.search(line) and not _REJECTED_LOGIN.search(line) for line in self.errors)

    def classify_listing_failure(self) -> ListingFailure:
        if self.is_repository_missing:
            return ListingFailure.NO_REPOSITORY
        if any(_REJECTED_LOGIN.search(line) for line in self.errors):
            return ListingFailure.REJECTED_CREDENTIALS
        if self.is_repository_unreachable:
            return ListingFailure.UNREACHABLE
        return ListingFailure.WRONG_KEY if any(_WRONG_KEY in line for line in self.errors) else ListingFailure.OTHER

    @property
    def is_out_of_space(self) -> bool:
        return any(_NO_SPACE.search(line) for line in self.errors)

    @property
    def is_repository_unreachable(self) -> bool:
        """Whether the connection to the repository failed, and no retry restored it."""
        return self.is_stalled or any(_UNREACHABLE.search(line) for line in self._iter_final_error_lines())

    @property
    def found_corruption(self) -> bool:
        """Whether ``restic check`` found corrupt data.

        restic also reports corruption if it couldn't fetch the data, so this is false after a connection or access
        error.
        """
        is_incomplete = self.is_repository_unreachable or any(
            _DENIED.search(line) for line in self._iter_final_error_lines()
        )
        return not is_incomplete and any(_DAMAGED.search(line) for line in self.errors)

    def summarize_errors(self) -> str:
        """Return the first distinct errors as one line, without credentials."""
        retried = [found[1] for line in self.errors if (found := _RETRY.search(line))]
        lines = [line.removeprefix("Fatal: ") for line in self._iter_final_error_lines() if not _NOISE.match(line)]
        if self.is_stalled or self._is_hopeless or not lines:
            lines = retried[-1:] or lines
        if any("unable to start the sftp session" in line for line in lines):
            lines = _explain_ssh_failure(lines)
        summary = "; ".join(list(dict.fromkeys(lines))[:SUMMARY_LINES])
        fallback = "no response" if self.is_stalled else f"exit code {self.code}"
        return _PASSWORD.sub("", summary)[:SUMMARY_CHARACTERS] or fallback

    def _iter_final_error_lines(self) -> Iterator[str]:
        for line in self.errors:
            message = parse_json_line(line)
            if message.get("message_type") == "exit_error":
                yield from str(message.get("message")).splitlines()
            elif not message and not _RETRY.search(line) and _RECOVERED not in line:
                yield line

    def _is_runnable(self) -> bool:
        try:
            threads = Path(f"/proc/{self._process.pid}/task").iterdir()
            return any((each / "stat").read_bytes().rpartition(b") ")[2].startswith(b"R") for each in threads)
        except OSError:
            return False

    def _exits_within(self, timeout_s: float) -> bool:
        try:
            self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return False
        return True

    def _on_stdout_line(self, line: str) -> None:
        message = parse_json_line(line)
        if message.get("message_type") != "status":
            self.output.append(line)
        elif (progress := (message.get("files_done"), message.get("bytes_done"))) != self._progress:
            self._progress, self.progress_at = progress, _CLOCK.monotonic()

    def _on_stderr_line(self, line: str) -> None:
        self.errors.append(line.removeprefix(_CLEAR_LINE))
        if _RECOVERED in line:
            self.is_retrying = False
        elif found := _RETRY.search(line):
            self.is_retrying = True
            self._is_hopeless |= bool(
                _PERMANENT.search(found[1]) or _REJECTED_LOGIN.search(found[1]) or _MISSING.search(line)
            )


def _explain_ssh_failure(lines: list[str]) -> list[str]:
    """Prefer the messages of ssh, because restic only reports a closed pipe."""
    if any(map(_INVALID_SSH_KEY.search, lines)):
        return ["SSH_KEY is not a valid private key"]
    own = [x.removeprefix(_SSH_PREFIX) for x in lines if x.startswith(_SSH_PREFIX) and "Permanently added" not in x]
    if not own and any("file already closed" in each or "EOF" in each for each in lines):
        return [_UNKNOWN_SSH_FAILURE]
    return own or lines


def parse_json_line(line: str) -> dict[str, Any]:
    """Return the JSON object in a line of output, or an empty one if the line is plain text."""
    try:
        message = json.loads(line[line.index("{") :]) if line.lstrip("\r\x1b[2K").startswith("{") else {}
    except ValueError:
        return {}
    return message if isinstance(message, dict) else {}


def _read_lines(stream: IO[str], on_line: Callable[[str], None]) -> None:
    with stream:
        for line in stream:
            on_line(line.rstrip("\n"))
