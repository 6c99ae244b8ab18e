"""Runs the commands on a page of the manual.

The commands are in ``sh`` blocks, or after ``$ `` in ``console`` blocks, which also show their output. Comments directly
after a block have its assertions, so that readers don't see them::

    <!-- expect: converged -->              the output of the last command contains this text
    <!-- expect 1: rolled back | $?=1 -->   the first command prints this text, and exits with code 1

A command must exit with code 0 unless its comment has another code. Indented blocks and other languages aren't run.
"""

from __future__ import annotations

import itertools
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from swarmbus.agent.taskd.processes import find_descendant_pids
from tests.support.inputs.git_repositories import install_helper
from tests.support.nodes.swarm import clean_environment, command_of, send
from tests.support.waiting import scaled, wait_until

WRAPPER = '#!/bin/sh\nexec "{python}" -P -m swarmbus.cli.{name} "$@"\n'
PROMPT = "$ "
_BLOCK = re.compile(r"^```(sh|console)\n(.*?)^```\n((?:\n?<!-- expect[^\n]*\n)*)", re.MULTILINE | re.DOTALL)
_COMMENT = re.compile(r"<!-- expect(?: ([1-9]\d*))?: (.+) -->")
_TABLE_HEADER = re.compile(r"[A-Z][A-Z %/]* {2,}[A-Z][A-Z %/]*")


@dataclass
class Step:
    command: str
    shown: list[str] = field(default_factory=list)
    """The lines of output on the page."""
    expected: list[str] = field(default_factory=list)
    exit_code: int = 0

    def find_missing(self, output: str) -> list[str]:
        """Return the expected texts, and the table headers on the page, that an output lacks. Spacing is ignored."""
        headers = [line for line in self.shown if _TABLE_HEADER.fullmatch(line)]
        printed = " ".join(output.split())
        return [text for text in (*self.expected, *headers) if " ".join(text.split()) not in printed]


def steps(page: str) -> Iterator[Step]:
    """Yield each command on a page."""
    for language, block, comments in _BLOCK.findall(page):
        found = _split_block(block, has_prompts=language == "console")
        for comment in filter(None, comments.splitlines()):
            match = _COMMENT.fullmatch(comment)
            assert match, f"invalid assertion: {comment}"
            step = found[int(match[1] or 0) - 1]
            for text in match[2].split(" | "):
                if text.startswith("$?="):
                    step.exit_code = int(text.removeprefix("$?="))
                else:
                    step.expected.append(text)
        yield from found


def _split_block(block: str, *, has_prompts: bool) -> list[Step]:
    found: list[Step] = []
    is_continued = is_in_heredoc = False
    for line in block.splitlines():
        if is_continued or is_in_heredoc:
            found[-1].command += f"\n{line}"
        elif line.startswith(PROMPT) or not has_prompts:
            found.append(Step(line.removeprefix(PROMPT)))
        else:
            found[-1].shown.append(line)
            continue
        is_continued = line.endswith("\\")
        is_in_heredoc = line != "END" and (is_in_heredoc or "<<END" in line or "<<'END'" in line)
    return found


class Shell:
    """One bash process for the whole page, so that variables and background processes persist."""

    def __init__(self, directory: Path, more: Mapping[str, str]) -> None:
        tools = directory / "bin"
        tools.mkdir(exist_ok=True)
        for name in ("supervisor", "swarmctl"):
            (tools / name).write_text(WRAPPER.format(python=sys.executable, name=name))
            (tools / name).chmod(0o755)
        install_helper(tools)
        environment = {**clean_environment(), **more}
        environment["PATH"] = f"{tools}:{environment['PATH']}"
        self._numbers = itertools.count()
        self._process = subprocess.Popen(
            ["bash", "--norc"],
            env=environment,
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str) -> tuple[int, str]:
        """Run a command and return its exit code and output. Its input is empty, so it can't read the next command."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        marker = f"__DONE_{next(self._numbers)}__ "
        self._process.stdin.write(f"{{ :\n{command}\n}} </dev/null; printf '\\n{marker}%s\\n' $?\n")
        self._process.stdin.flush()
        printed: list[str] = []
        try:
            for line in self._process.stdout:
                if line.startswith(marker):
                    return int(line.split()[1]), "".join(printed)
                printed.append(line)
        except pytest.fail.Exception as timeout:
            running = find_descendant_pids(self._process.pid)
            timeout.add_note("\n".join((f"$ {command}", "".join(printed), "running:", *map(command_of, running))))
            for pid in running:  # The shell must be free for the test's cleanup.
                send(pid, signal.SIGKILL)
            raise
        raise AssertionError(f"the shell exited during {command!r}: {''.join(printed)}")

    def close(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        self._process.wait(scaled(10))
        self._process.stdout.close()


def run_page(
    shell: Shell, page: str, *, is_polled: Callable[[str], object] = re.compile("curl").match, pause_s: float = 0
) -> list[tuple[str, str]]:
    """Run a page's commands, and return each with its output.

    A polled command is repeated until it has the expected result, as a reader would repeat it until the cluster has
    reacted. Every other command must work the first time.
    """
    return [(step.command, _run_step(shell, step, bool(is_polled(step.command)), pause_s)) for step in steps(page)]


def _run_step(shell: Shell, step: Step, is_polled: bool, pause_s: float) -> str:
    results: list[tuple[int, str]] = []

    def succeeds() -> bool:
        results.append(shell.run(f"sleep {pause_s}; {step.command}" if results and pause_s else step.command))
        code, output = results[-1]
        return code == step.exit_code and not step.find_missing(output)

    def describe() -> str:
        code, output = results[-1]
        return f"{step.command}\nexited with code {code}, without {step.find_missing(output)}:\n{output}"

    if is_polled:
        wait_until(succeeds, describe)
    else:
        assert succeeds(), describe()
    return results[-1][1]
