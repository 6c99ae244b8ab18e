"""``git-remote-swarmbus``: the protocol of gitremote-helpers(7), for URLs of the form ``swarmbus::[CONTEXT/]APP``.

Invariants: only this module uses Git's pipes. Git receives ``ok`` only if ``swarmctl deploy`` would succeed.
"""

from __future__ import annotations

import argparse
import asyncio
import codecs
import os
import signal
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import NoReturn

from swarmbus.cli.formatting.output import CommandOutput, run_with_safe_streams
from swarmbus.cli.framework import runner
from swarmbus.cli.framework.command_context import Context, print_error_with_hints
from swarmbus.cli.framework.command_registry import Command
from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import UsageError
from swarmbus.cli.framework.saved_contexts import LOCAL_CONTEXT, SavedContexts, find_selected_cluster
from swarmbus.features.applications.cli.push import BRANCHES, Push, PushOutput
from swarmbus.features.applications.git.repository import run_git
from swarmbus.kit.errors import SwarmError
from swarmbus.kit.runtime.paths import well_known_socket
from swarmbus.operations.stacks import check_stack_name

_USAGE = "run `git remote add swarmbus swarmbus::[CONTEXT/]APP && git push swarmbus main`"
_LFS_HINT = 'hint: if Git LFS reported "missing protocol", push with --no-verify; the cluster stores no LFS files'
_OPTIONS = ("verbosity", "progress", "dry-run", "push-option", "cas", "atomic", "force-if-includes", "object-format")


class _GitPipes:
    """Replaces the standard streams, so that no child process reads Git's commands or writes a response."""

    def __init__(self) -> None:
        self._commands, self._responses = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        self.options: defaultdict[str, list[str]] = defaultdict(list)

    def send(self, *lines: str) -> None:
        self._responses.write(os.fsencode("".join(f"{each}\n" for each in lines)))
        self._responses.flush()

    def read_command(self) -> str:
        """Return the next command that needs the cluster, or an empty string at the end of a batch."""
        while True:
            line = os.fsdecode(self._commands.readline()).removesuffix("\n")
            verb, name, value, *_ = *line.split(" ", 2), "", ""
            if verb == "capabilities":
                self.send("push", "option", "object-format", "")
            elif verb == "option":
                if value.startswith('"'):  # Git quotes as in C.
                    value = os.fsdecode(codecs.decode(os.fsencode(value[1:-1]), "unicode_escape").encode("latin-1"))
                self.options[name].append(value)
                self.send("ok" if name in _OPTIONS or (name, value) == ("pushcert", "if-asked") else "unsupported")
            else:
                return line


def main() -> NoReturn:
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    os._exit(run_with_safe_streams(_run))


def _run() -> int:
    try:
        if len(sys.argv) != 3:
            raise UsageError("git-remote-swarmbus is a helper that Git runs", _USAGE)
        return _connect(*sys.argv[1:])
    except UsageError as error:
        CommandOutput().print_error(error.message, [error.hint] if error.hint else [])
    except SwarmError as error:
        print_error_with_hints(CommandOutput(), error)
    return CommandExitCode.USAGE


def _connect(remote: str, address: str) -> int:
    pipes = _GitPipes()
    if not (command := pipes.read_command()):
        return CommandExitCode.OK
    if command != "list for-push":
        hint = f"to skip this remote in `git fetch --all`, run `git config remote.{remote}.skipFetchAll true`"
        raise UsageError("cannot fetch or clone: the cluster stores no repository", "" if ":" in remote else hint)
    cluster, _, app = address.rpartition("/")
    if not app or "/" in cluster:
        raise UsageError(f"invalid address {address!r}", _USAGE)
    check_stack_name(app, "application name")
    if cluster not in {"", LOCAL_CONTEXT} and cluster not in SavedContexts().addresses:
        raise UsageError(f"context {cluster!r} not found", "`swarmctl context ls` lists the contexts")
    repository = Path(os.environ.get("GIT_DIR", ".")).absolute()
    # With these variables, a Git command in the checkout would use the user's repository and index.
    for name in run_git(repository, "rev-parse", "--local-env-vars").split():
        os.environ.pop(name, None)
    socket = str(well_known_socket()) if cluster == LOCAL_CONTEXT else cluster or None
    push, is_current = Push(repository, remote, app), find_selected_cluster(socket) == find_selected_cluster(None)
    output = PushOutput(None if is_current else socket, push.format_retry)
    serve = Command(name="push", summary="", run=partial(_serve, pipes, push))
    code = runner.run("swarmctl deploy", serve, argparse.Namespace(socket=socket), output)
    if flag := output.named_flag:
        output.print_to_stderr(f"note: in a push, write --{flag} as `-o {flag}`, and a value as `-o NAME=VALUE`")
    return code


async def _serve(pipes: _GitPipes, push: Push, context: Context, _: argparse.Namespace) -> CommandExitCode:
    commit = await push.fetch_advertised_commit(context)
    keywords = [f":object-format {push.object_format}"] if pipes.options["object-format"] else []
    pipes.send(*keywords, *(f"{commit} {each}" for each in BRANCHES if commit), "")
    sources = {}
    while line := await asyncio.to_thread(pipes.read_command):
        source, _colon, target = line.removeprefix("push ").rpartition(":")
        sources[target] = source
    if not sources:
        if push.may_be_stopped_by_lfs(commit):
            context.output.print_to_stderr(_LFS_HINT)
        return CommandExitCode.OK
    # With push.followTags, Git adds tags to every push. They must not change the exit code of a deployment.
    tags = [each for each in sources if each.startswith("refs/tags/")]
    target, *others = [each for each in sources if each not in tags] or tags
    if others or target not in BRANCHES or not sources[target]:
        reason = "only one branch deploys: main or master"
        if all(sources.values()):
            branch = f"{sources[target].removeprefix('+')}{'^{}' if target in tags else ''}"
            hint = f"to deploy another one, run `git push {push.remote} '{branch}:refs/heads/main'`"
        else:
            reason, hint = "a push deletes nothing", f"to remove the application, run `swarmctl app rm {push.app}`"
        context.output.print_error(reason, [hint])
        code, results = CommandExitCode.USAGE, [f"error {each} {reason}" for each in sources]
    else:
        if tags:
            context.output.print_to_stderr("warning: the tags are ignored, because the cluster stores no repository")
        try:
            code = await push.deploy(context, sources[target], target, pipes.options)
        except SwarmError as error:
            print_error_with_hints(context.output, error)
            code = exit_code_for_error(error)
        results = [f"error {target} the deployment failed" if code else f"ok {target}"]
        results += (f"error {each} up to date" for each in tags)
    context.output.flush()
    pipes.send(*results, "")
    await asyncio.to_thread(pipes.read_command)
    return code


if __name__ == "__main__":
    main()
