"""Deploys applications by following only the commands that swarmctl prints, and checks the sites as a visitor.

    python -m tests.bench.applications [--jobs N] [--logs DIRECTORY] APPLICATION_DIRECTORY...

The benchmark needs root. It runs the applications' build scripts on this host, so use a disposable one. The node has
its own network namespace, from which the applications can reach nothing else.

Each application gets `swarmctl deploy`, and then up to three printed commands that need no further input. The visitor
then submits the site's forms. If that stored data, the application is deployed again, and the data must still exist.
Read the logs too: only they show whether the warnings were right.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from secrets import token_hex
from typing import IO

from tests.support.clients.site_visitor import SiteVisitor
from tests.support.hosts.own_network import in_network
from tests.support.nodes.database_cluster import DatabaseCluster, database_cluster
from tests.support.nodes.swarm import SWARMCTL, clean_environment

PRINTED_COMMANDS_MAX = 3
TIMEOUT_S = 900
DEPLOY = "swarmctl deploy"
_COMMAND = re.compile(r"`(swarmctl [^`\n]+)`|^[ \t]*(?:\w+: )?(swarmctl [^`\n]+)$", re.MULTILINE)
_IS_FIX = re.compile(r"swarmctl (?:deploy|env set|db (?:create|attach|update)|app scale)\b")
_IS_LAST_RESORT = re.compile(r"app scale|DISABLE_COLLECTSTATIC")
"""Matches a command that omits a part of the application, which a user runs only if no other one is printed."""
_FOLLOWS_EDIT = re.compile(r"(?m)^.*\b(?:replace it with|configure the application|name them, as in)\b.*$")
_IS_UNUSABLE = re.compile(
    r"\b(?:APP|VALUE|MODULE|NAME=|FILE)|[= '](?:\w+_)?COMMAND\b(?!=)|…|--(?:check-path none|print|roll|repl)"
)
_ADDRESS = re.compile(r"available at (http://[\d.:]+\d)")
_OTHER_PAGES = ("/admin/", "/docs")
_DEBUG_PAGE = re.compile(r"<code>DEBUG = True</code>|Werkzeug Debugger")


def choose_command(output: str, done: list[str]) -> str:
    """Return the printed command that a user would run next, or an empty string if there is none."""
    printed = ["".join(each).strip() for each in _COMMAND.findall(_FOLLOWS_EDIT.sub("", output))]
    fixes = [each for each in printed if _IS_FIX.match(each) and not _IS_UNUSABLE.search(each)]
    if new := [each for each in fixes if each not in done]:
        new = [each for each in new if not _IS_LAST_RESORT.search(each)] or new
        return next((each for each in new if "--setup" in each), new[-1])
    is_pending = DEPLOY in fixes or "is not deployed yet" in output
    return DEPLOY if is_pending and DEPLOY not in done[-1] else ""


class Trial:
    def __init__(self, cluster: DatabaseCluster, source: Path, log: IO[str]) -> None:
        self.cluster, self.name, self.log = cluster, source.name, log
        self.directory = Path(shutil.copytree(source, cluster.directory / "applications" / source.name, symlinks=True))
        self.marker = f"visitor{token_hex(4)}"
        self.notes: list[str] = []

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        program = shlex.join((*SWARMCTL, "-s", self.cluster.manager.control_socket))
        script = f'swarmctl() {{ timeout {TIMEOUT_S} {program} "$@"; }}; exec 2>&1; {command}'
        done = subprocess.run(
            ("bash", "-c", script),
            cwd=self.directory,
            env=clean_environment(),
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        print(f"$ {command}\n{done.stdout}[exit code {done.returncode}]\n", file=self.log, flush=True)
        return done

    def measure(self) -> str:
        commands, url = [DEPLOY], ""
        while True:
            done = self.run(commands[-1])
            # After a failure, only an earlier version can be running.
            url = next(iter(_ADDRESS.findall(done.stdout)), url) if done.returncode == 0 else ""
            following = choose_command(done.stdout, commands)
            if not following or len(commands) > PRINTED_COMMANDS_MAX:
                break
            commands.append(following)
        if any("service scale" in each for each in commands):
            self.notes.append("WITHOUT A PROCESS")
        if "WARNING: a migration failed" in done.stdout:
            self.notes.append("A MIGRATION FAILED")
        if url:
            in_network(self.cluster.hosts.namespace(0), lambda: self.visit(SiteVisitor(url)))
        if url and self.notes[-1] in {"data is shown", "data is stored"}:
            (self.directory / "redeployed.txt").write_text(self.marker)
            shown = self.notes.pop()
            self.notes.append(f"redeployment exits with {self.run(DEPLOY).returncode}")
            in_network(self.cluster.hosts.namespace(0), lambda: self.check_data(shown))
        self.run(f"swarmctl why {self.name}")
        return f"{self.name:30} {len(commands) - 1} printed, exit code {done.returncode}; {'; '.join(self.notes)}"

    def visit(self, visitor: SiteVisitor) -> None:
        self.visitor = visitor
        pages, missing = visitor.browse(), visitor.open("/no-such-page")
        responses = visitor.submit_forms(self.marker)
        for page in (*pages, *responses):
            print(page.status, page.url, file=self.log, flush=True)
        self.notes.append(f"/ returns {pages[0].status}")
        if pages[0].status == 404:  # Some projects have only an administration site or an API.
            self.notes += [f"{path} returns 200" for path in _OTHER_PAGES if visitor.open(path).status == 200]
        if errors := sum(each.status >= 500 for each in (*pages, *responses)):
            self.notes.append(f"{errors} SERVER ERRORS")
        if any(_DEBUG_PAGE.search(each.text) for each in (*pages, *responses, missing) if each.status >= 400):
            self.notes.append("DEBUG PAGES")
        if not responses:
            self.notes.append("no form")
        elif self.is_shown():
            self.notes.append("data is shown")
        else:
            self.notes.append("data is stored" if self.is_stored() else "no data from forms")

    def check_data(self, before: str) -> None:
        survives = self.is_shown() if before == "data is shown" else self.is_stored()
        self.notes.append(f"{before}, and {'survives' if survives else 'IS LOST'}")

    def is_shown(self) -> bool:
        return any(self.marker in each.text for each in self.visitor.browse())

    def is_stored(self) -> bool:
        """Return whether a volume has the visitor's text. PostgreSQL writes it to its WAL at once."""
        volumes = (self.cluster.manager.state_dir / "worker/volumes").glob(f"{self.name}_*")
        command = ("grep", "-rqsF", "--devices=skip", self.marker, os.devnull, *volumes)
        return subprocess.run(command, check=False).returncode == 0

    def remove(self) -> None:
        self.run(
            f"swarmctl stack rm {self.name}; for name in $(swarmctl db ls -q | grep ^{self.name}_); "
            'do swarmctl db rm --force --confirm "$name" "$name"; done'
        )
        shutil.rmtree(self.directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sources", nargs="*", type=Path, help="directories whose names are valid application names")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--logs", type=Path, default=Path("application-logs"))
    flags = parser.parse_args()
    if not flags.sources:
        print("SKIPPED: name the directories of some applications")
        return
    flags.logs.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory, database_cluster(Path(directory)) as cluster:

        def try_application(source: Path) -> None:
            with (flags.logs / f"{source.name}.txt").open("w") as log:
                trial = Trial(cluster, source, log)
                try:
                    sys.stdout.write(f"{trial.measure()}\n")
                    sys.stdout.flush()
                finally:
                    trial.remove()

        with ThreadPoolExecutor(flags.jobs) as pool:
            list(pool.map(try_application, flags.sources))


if __name__ == "__main__":
    main()
