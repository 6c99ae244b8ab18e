"""Deploys the commit of a ``git push``, as ``swarmctl deploy`` does for a directory.

Invariants: Git skips a push of the advertised commit, so a commit is advertised only if exactly that code runs, with
the stored variables. Unless it is forced, a push contains the last deployed commit. That is checked again whenever
another release gets ahead of it.
"""

from __future__ import annotations

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmbus.cli.formatting.output import CommandOutput
from swarmbus.cli.framework.command_context import Context
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.framework.parser import CommandParser, UsageError
from swarmbus.features.applications.cli.deploy import add_deploy_arguments, create_options, deploy_and_report
from swarmbus.features.applications.core.build_hints import retrying_with
from swarmbus.features.applications.core.setup.model import DeployCommands
from swarmbus.features.applications.git.checkout import hide_checkout
from swarmbus.features.applications.git.commit_deploy import CommitSource, Pusher, open_commit
from swarmbus.features.applications.git.repository import GitError, run_git
from swarmbus.features.applications.workflows.build_inputs import fetch_build_records, list_stale_inputs
from swarmbus.features.applications.workflows.environment import find_outdated_processes
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.app_source import detect_app_origin
from swarmbus.features.applications.workflows.source.setup_state import fetch_last_offer
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.kit.model.actors import format_actor
from swarmbus.kit.model.releases.records import Release, ReleaseState, find_current_release
from swarmbus.kit.model.security.users import UserRole
from swarmbus.operations.apps import fetch_app
from swarmbus.operations.stacks import list_app_processes, list_stack_services

BRANCHES: Final = ("refs/heads/main", "refs/heads/master")
PUSH_OPTIONS: Final = (
    "setup", "path", "build", "build-memory", "build-secret", "no-cache", "update-runtimes", "check-path", "timeout",
    "stable", "failure-action", "drop-settings", "prune", "replace", "allow-unset-variables",
)  # fmt: skip  # several items per line

_NEXT_DEPLOYMENT: Final = re.compile(r"(?m)(swarmctl [^`\n]* && )swarmctl deploy(?: --name [\w.-]+)?(?=`|$)")


class PushOutput(CommandOutput):
    """Omits temporary paths. Suggested commands select ``socket``, if it is set, instead of the current context.

    The leader's hints end in ``swarmctl deploy``. After an error, ``format_retry`` replaces that. After a success, Git
    could skip the same push.
    """

    def __init__(self, socket: str | None, format_retry: Callable[[], str]) -> None:
        super().__init__(sys.stderr)
        self._format_retry, self._has_failed = format_retry, False
        self.selection = f"-s {shlex.quote(socket)}" if socket else ""
        self.named_flag = ""
        """The last flag in the output that a push takes as an option."""

    def _start_error(self) -> None:
        self._has_failed = True
        super()._start_error()

    def print_to_stderr(self, text: str) -> None:
        if self._has_failed:
            text = _NEXT_DEPLOYMENT.sub(lambda found: found[1] + self._format_retry(), text)
        self.named_flag = next((x for x in re.findall(r"--([a-z-]+)", text) if x in PUSH_OPTIONS), self.named_flag)
        super().print_to_stderr(hide_checkout(text))


class Push:
    """One push from a repository to an application."""

    def __init__(self, repository: Path, remote: str, app: str) -> None:
        self._repository = repository
        self.remote = remote
        self.app = app
        self.object_format = self._query("rev-parse", "--show-object-format")
        self._has_base = False
        self._offer = SetupOffer()

    def format_retry(self) -> str:
        return self._offer.format_next_command()

    def _query(self, *args: str) -> str:
        with suppress(GitError):
            return run_git(self._repository, *args)
        return ""

    def _resolve(self, name: str) -> str:
        return self._query("rev-parse", "--verify", "--quiet", f"{name}^{{commit}}")

    def may_be_stopped_by_lfs(self, advertised: str) -> bool:
        """Return whether the hook of Git LFS, which can't upload to this remote, can explain a push without refs."""
        has_lfs = (self._repository / self._query("rev-parse", "--git-common-dir") / "lfs").is_dir()
        return has_lfs and self._resolve("HEAD") != advertised

    async def fetch_advertised_commit(self, context: Context) -> str:
        """Return the commit that needs no deployment, or an empty string."""
        history = await context.client.releases.list(self.app)
        images = {each.name: each.spec.task.container.image for each in await list_stack_services(context, self.app)}
        base = _find_base(history, is_deployed=bool(images))
        if base is None:
            return ""
        self._has_base = True
        is_intact = all(images.get(name) == image for name, image in base.images.items() if name not in base.one_time)
        is_live = is_intact and base.state is ReleaseState.SUCCEEDED and base is find_current_release(history)
        if not is_live or base.is_dirty or (len(base.commit) == 64) != (self.object_format == "sha256"):
            return ""
        if not self._resolve(base.commit):  # Git suggests a pull, which this remote doesn't support.
            context.output.print_to_stderr(f"note: {self.app} runs commit {base.commit[:12]}, which this clone lacks")
        # Git sends its options only with a push, so `-o setup` needs a branch that isn't up to date.
        is_tip = base.commit in self._query("rev-parse", "HEAD", "--branches").split()
        if is_tip and await fetch_last_offer(context, self.app):
            return ""
        return "" if await self._has_pending_variables(context) else base.commit

    async def _has_pending_variables(self, context: Context) -> bool:
        """Return whether the processes or their images have other variables than the stored ones."""
        if await context.get_role() is UserRole.VIEWER:
            return False
        processes = await list_app_processes(context, self.app)
        values, specs = (await fetch_app(context.client, self.app)).environment, [x.spec for x in processes]
        return bool(
            find_outdated_processes(processes, values)
            or list_stale_inputs(await fetch_build_records(context, self.app, specs), specs, values)
        )

    async def deploy(
        self, context: Context, source: str, target: str, options: Mapping[str, list[str]]
    ) -> CommandExitCode:
        """Deploy one ref. ``options`` has the values of each of the helper's options. Raises SwarmError."""
        flags = _parse_options(options["push-option"])
        flags.name, flags.dry_run, flags.quiet = self.app, "true" in options["dry-run"], "0" in options["verbosity"]
        if not (commit := self._resolve(name := source.removeprefix("+"))):
            raise InvalidArgument.at(name, "is not a commit")
        # Git compared each lease with the advertised commit. Without one, it accepts a lease for an absent branch.
        has_lease = any(each.startswith(f"{target}:") for each in options["cas"])
        is_forced = name != source and not has_lease

        async def check_history() -> None:
            history = await context.client.releases.list(self.app)
            base = _find_base(history, is_deployed=bool(await list_stack_services(context, self.app)))
            if base and not is_forced and f"{target}:{base.commit}" not in options["cas"]:
                await self._check_fast_forward(context, base, commit)

        await check_history()
        refspec = target.removeprefix("refs/heads/") if name == target else f"{name}:{target}"
        force = ["--force-with-lease"] * has_lease + ["--force"] * is_forced

        def format_command(*added: str) -> str:
            chosen = {
                x if x.startswith("build-secret") else x.partition("=")[0]: x for x in (*options["push-option"], *added)
            }
            return shlex.join(
                ("git", "push", *force, *(x for each in chosen.values() for x in ("-o", each)), self.remote, refspec)
            )

        has_setup = flags.setup == "true"
        offer = SetupOffer(is_accepted=has_setup, commands=DeployCommands(format_command("setup"), format_command()))
        self._offer = offer
        settings = replace(create_options(flags), environment={})
        if settings.build == "auto":
            settings = replace(settings, build="prefer-cluster")
        drop = format_command("drop-settings")
        pusher = Pusher(detect_app_origin(Path()), self._has_base, flags.drop_settings, drop, check_history)
        context.output.on_interrupt = "interrupted: no service was changed"
        async with open_commit(
            context, self.app, CommitSource(self._repository, commit, flags.path), pusher
        ) as checkout:
            with retrying_with(offer.format_next_command, lambda x: format_command(f"path={Path(checkout.path, x)}")):
                return await deploy_and_report(context, flags, settings, offer, checkout)

    async def _check_fast_forward(self, context: Context, base: Release, commit: str) -> None:
        if self._query("merge-base", base.commit, commit) != base.commit:
            author = format_actor(base.by, await context.fetch_node_names(), base.account)
            error = FailedPrecondition(
                f"the push is not a fast-forward: it lacks commit {base.commit[:12]} of release {base.number} "
                f"({base.state}), which {author} deployed"
            )
            is_shallow = self._query("rev-parse", "--is-shallow-repository") == "true"
            remedy = "run `git fetch --unshallow`" if is_shallow else "merge that commit from your shared repository"
            error.add_note(f"{remedy}, or replace that code with --force")
            raise error


def _find_base(history: Sequence[Release], *, is_deployed: bool) -> Release | None:
    """Return the release whose commit a push must contain."""
    failed = {ReleaseState.FAILED, ReleaseState.ROLLING_BACK}
    base = find_current_release([x for x in history if x.state not in failed and (is_deployed or x.state.is_active)])
    return base if base is not None and base.commit else None


def _parse_options(options: Sequence[str]) -> argparse.Namespace:
    parser = CommandParser("swarmctl deploy", "")
    add_deploy_arguments(parser)
    parser.add_argument("--path", default="")
    for each in options:
        if each.lstrip("-").partition("=")[0] not in PUSH_OPTIONS:
            raise InvalidArgument.at("-o", f"must be one of {', '.join(PUSH_OPTIONS)}", each)
    try:
        return parser.read([f"--{each.lstrip('-')}" for each in options])
    except UsageError as error:
        raise InvalidArgument.at("-o", error.message) from None
