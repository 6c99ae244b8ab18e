"""The owner of the sites ``shop`` and ``stage``. Each public method after ``perform`` is a kind of step."""

from __future__ import annotations

import itertools
import json
import re
import shlex
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.month.checks import Checks, poll
from tests.month.hosts import SERVERS_MAX, Hosts
from tests.month.model import Intent, Report, Rule, Site, Values
from tests.month.terminal import Result, Terminal, note
from tests.support.paths import ROOT
from tests.support.third_party.minio import CREDENTIALS, SECRETS
from tests.support.waiting import scaled

STABLE = f"{scaled(4):g}s"
"""The crash watch, which is longer than the life of a version with the flaw ``late``."""
HTPASSWD = "ada:$2b$04$nYitx5CHH/7JYhJQgiPSMOBpnI3y0Udbq0icNu6BjVvkYL.bQMhH6"
TEXTS = {"plain": "text{}", "quoted": " 'room #{}' $HOME \"é\" ", "lines": "one\n{}\\n\n", "crash": "crash"}


class Owner:
    def __init__(self, hosts: Hosts, report: Report) -> None:
        self._hosts, self._report = hosts, report
        self._sites = {name: Site(name) for name in ("shop", "stage")}
        self.terminal = Terminal(hosts.home / "site", hosts.environment)
        self._checks = Checks(hosts, self.terminal, self._sites.values(), report)
        self._numbers, self._work_tree = itertools.count(1), threading.Lock()
        self._start_commands: dict[int, str] = {}
        self._has_backups = False
        self._is_disturbed = False
        """Whether the current step has a fault or a second command."""
        self._changed: set[tuple[str, str]] = set()
        self._outcomes: list[bool] = []
        """Whether each good change of the current step has succeeded."""
        self._loss = Rule.WRITES

    @contextmanager
    def start(self) -> Iterator[None]:
        """Install the first server, deploy the shop, and have visitors write to every site."""
        shutil.copytree(Path(__file__).with_name("site"), self.terminal.directory)
        shutil.copy(ROOT / "examples/todo/.python-version", self.terminal.directory)
        pins = (ROOT / "examples/todo/requirements.txt").read_text().splitlines(keepends=True)
        (self.terminal.directory / "requirements.txt").write_text("".join(x for x in pins if "psycopg" in x))
        self._require("git init -qb main && mkdir data && git remote add swarmbus swarmbus::shop")
        self._install("init")
        self._require(f"swarmctl cluster update --acme-directory {self._hosts.acme.directory}")
        stop = threading.Event()
        with ThreadPoolExecutor(4) as visitors:
            visits = [
                visitors.submit(self._visit, x, kind, stop) for x in self._sites.values() for kind in ("", "slow")
            ]
            try:
                self.perform("restart shop")
                yield
            finally:
                stop.set()
        for visit in visits:
            visit.result()
        for site in self._sites.values():
            site.compare_requests(self._report)

    def _visit(self, site: Site, kind: str, stop: threading.Event) -> None:
        while not stop.wait(0.3):
            if (
                not kind
                and self._is_protected(site)
                and isinstance(self._hosts.request(site.url, has_login=False), dict)
            ):
                site.leaks += self._is_protected(site)
            for noun in ("row", "file")[: 1 + (site.has_uploads and not kind)] if (url := site.url) else ():
                name, writes, sent_at = f"{noun}-{kind}{next(self._numbers)}", site.writes, time.time()
                if isinstance(response := self._hosts.request(url, name, timeout_s=scaled(90)), dict):
                    writes[name] = time.time()
                else:
                    site.failures.append((sent_at, time.time(), f"{name}: {response}"))

    @staticmethod
    def _is_protected(site: Site) -> bool:
        return bool(site.url) and site.possible.get("protected") == {True}

    def perform(self, step: str) -> None:
        note(f"== {step}")
        first, *overlap = (part.split() for part in step.split(" & "))
        self._is_disturbed, self._loss = False, Rule.WRITES
        for name in {*first, *(self._sites if first[0] in {"promote", "copy_variables"} else ())} & {*self._sites}:
            self._create(self._sites[name])
        self._is_disturbed, self._changed = bool(overlap), set()
        self._outcomes = []
        with ThreadPoolExecutor(1) as background:
            running = background.submit(getattr(self, first[0]), *first[1:])
            try:
                if overlap:
                    (delay_s,), second = overlap
                    time.sleep(float(delay_s))  # sleep: the seed chooses the moment of the overlap
                    getattr(self, second[0])(*second[1:])
                running.result()
            except BaseException:
                self.terminal.interrupt("KILL")
                raise
        if overlap and self._outcomes == [False, False]:
            self._report(Rule.FAILURE, "two good changes overlap, and both fail")
        self._checks.check(is_disturbed=self._is_disturbed, loss=self._loss)

    def _expect_fault(self, *sites: Site) -> None:
        """These sites, or all, may fail requests, and get time to return."""
        self._is_disturbed = True
        for site in sites or self._sites.values():
            site.expect_outage()

    def _require(self, command: str, rule: Rule = Rule.FAILURE) -> Result:
        if (result := self.terminal.run(command)).code:
            self._report(rule, f"`{command}` fails: {_find_error(result)}")
        return result

    def _change(self, site: Site, command: str, changes: Values, intent: Intent = Intent.GOOD) -> bool:
        """Run a command, and tell the model what its exit code promises."""
        before = {setting: site.get(setting) for setting in changes}
        result, keys = self.terminal.run(command), {(site.name, setting) for setting in changes}
        site.undo, site.was_rejected = None, bool(result.code) and not self._is_disturbed
        self._outcomes += [not result.code] * (intent is Intent.GOOD)
        if intent is Intent.BROKEN:
            if not result.code:
                self._report(Rule.SUCCESS, f"`{command}` succeeds with a broken change")
        elif not result.code:
            # Of two commands that both succeed, the one that exits last may not be the last to take effect.
            site.record(changes, is_certain=not (self._is_disturbed and keys & self._changed))
            self._changed |= keys
            site.undo = None if self._is_disturbed or not changes or "replicas" in changes else before
        elif self._is_disturbed:
            site.record(changes, is_certain=False)
        elif intent is Intent.GOOD:
            self._report(Rule.FAILURE, f"`{command}` fails: {_find_error(result)}")
        if result.code and not self._is_disturbed:
            self._checks.follow_hints(result.text)
        return not result.code

    def _install(self, command: str, options: str = "") -> int:
        number, rule = self._hosts.add_server(), Rule.BACKUP if "--recover" in options else Rule.FAILURE
        result = self._require(f"swarmctl {command} root@{self._hosts.cables.address(number)} {options}", rule)
        self._start_commands[number] = "".join(re.findall(r"[^`\n]*supervisor up --detach[^`\n]*", result.text)[:1])
        return number

    def _choose_server(self, index: str) -> int:
        numbers = sorted(self._hosts.servers)
        return numbers[int(index) % len(numbers)]

    def _create(self, site: Site) -> None:
        if not site.url:
            variables = {"GREETING": "", "VITE_API_URL": f"https://api.{site.name}.example"}
            self._require(f"git remote set-url swarmbus swarmbus::{site.name}")
            self._change(site, f"swarmctl env set VITE_API_URL={variables['VITE_API_URL']}", variables)
            self._push_first(site)

    def _push_first(self, site: Site) -> None:
        self.push(site.name, "good", "-o setup")
        site.url, site.undo = self.terminal.read(f"app info -a {site.name}")["url"], None

    def _enable_backups(self) -> None:
        if not self._has_backups:
            self._has_backups = True
            for name, value in CREDENTIALS.items():
                self._require(f"printf {value} | swarmctl secret create {name} -")
            self._require(f"swarmctl backup enable {self._hosts.bucket} --kit ~/kit {shlex.join(SECRETS)}")

    # -- Releases

    def push(self, name: str, flaw: str, options: str = "") -> None:
        if flaw == "late":  # A version that serves and then crashes drops its open requests.
            self._sites[name].expect_outage()
        with self._work_tree:
            version, directory = f"v{next(self._numbers)}", self.terminal.directory
            (directory / "release.json").write_text(json.dumps({"version": version, "flaw": flaw}))
            (directory / "data/prices.txt").write_text(version)
            commit = self.terminal.run(f"git add . && git commit -qm {version} && git rev-parse HEAD", is_quiet=True)
        assert not commit.code, commit.text
        command = f"git push {options} -o stable={STABLE} swarmbus::{name} {commit.output.strip()}:refs/heads/main"
        self._change(self._sites[name], command, {"version": version}, Intent.GOOD if flaw == "good" else Intent.BROKEN)

    def set(self, name: str, variable: str, kind: str) -> None:
        value = TEXTS[kind].format(next(self._numbers))
        command = f"swarmctl env set -a {name} --stable {STABLE} {variable}={shlex.quote(value)}"
        self._change(self._sites[name], command, {variable: value}, Intent.BROKEN if kind == "crash" else Intent.GOOD)

    def scale(self, name: str, count: str) -> None:
        command = f"swarmctl app scale -a {name} --stable {STABLE} web={count}"
        self._change(self._sites[name], command, {"replicas": int(count)})

    def restart(self, name: str) -> None:
        self._change(self._sites[name], f"swarmctl app restart -a {name} --stable {STABLE}", {})

    def roll_back(self, name: str) -> None:
        site = self._sites[name]
        if site.undo is None:
            self.push(name, "good")
        if (undo := site.undo) is not None:
            self._change(site, f"swarmctl deploy --name {name} --rollback --stable {STABLE}", undo)
            site.undo = None

    def promote(self, variables: str) -> None:
        """With other variables, the shop may need a build of its own."""
        if variables == "same":
            self.copy_variables()
        changes = {"version": self._sites["stage"].get("version")}
        command = f"swarmctl app promote -a stage --to shop --stable {STABLE}"
        self._change(self._sites["shop"], command, changes, Intent.GOOD if variables == "same" else Intent.REFUSABLE)
        self._sites["shop"].undo = None  # It may have had that version already.

    def copy_variables(self) -> None:
        changes = {setting: self._sites["shop"].get(setting) for setting in ("GREETING", "VITE_API_URL")}
        changes = {setting: value for setting, value in changes.items() if value}
        command = f"swarmctl env ls -a shop > ~/env && swarmctl env set -a stage --stable {STABLE} --env-file ~/env"
        self._change(self._sites["stage"], command, changes)
        self._sites["stage"].undo = None

    def overflow(self, name: str) -> None:
        (self._hosts.home / "many").write_text("GREETING=many\n" + "".join(f"V{x}=1\n" for x in range(5001)))
        command = f"swarmctl env set -a {name} --stable {STABLE} --env-file ~/many"
        self._change(self._sites[name], command, {}, Intent.BROKEN)
        self.restart(name)

    def upload(self, name: str) -> None:
        site = self._sites[name]
        site.has_uploads = True
        poll(lambda: "" if any(each.startswith("file") for each in site.writes.copy()) else "no upload yet", 10)

    def inspect(self, name: str) -> None:
        """Read the version in each way that runs a command. These change nothing."""
        version = self._sites[name].get("version")
        for command in (f"exec {name}_web cat data/prices.txt", f"run -a {name} -- cat data/prices.txt"):
            if not (result := self._require(f"swarmctl {command}")).code and result.output != version:
                self._report(Rule.SUCCESS, f"`{command}` shows {result.output!r}, although {version} serves")
        self._require(f"swarmctl db connect {name}_db -c 'SELECT count(*) FROM writes'")
        self._require(f"swarmctl logs --tail 1 {name} && swarmctl app info -a {name}")

    # -- Addresses

    def domain(self, name: str, verb: str, label: str) -> None:
        site, host = self._sites[name], f"{label}.{name}.example.org"
        if bool(site.get(f"https://{host}")) == (verb == "add"):
            return
        site.expect_outage()  # Visitors still have the previous address.
        intent = Intent.REFUSABLE if verb == "rm" and site.get("protected") else Intent.GOOD
        self._change(site, f"swarmctl app domain {verb} -a {name} {host}", {f"https://{host}": verb == "add"}, intent)
        site.undo = None

    def protect(self, name: str) -> None:
        site = self._sites[name]
        if not any(site.get(setting) for setting in site.possible if setting.startswith("https:")):
            self.domain(name, "add", "a")
        if not site.get("protected"):
            self.terminal.run(f"echo {shlex.quote(HTPASSWD)} | swarmctl secret create {name}_users -")
            ports = self.terminal.read(f"service inspect {name}_web")["spec"]["endpoint"]["ports"]
            port = next(port for port in ports if port["published_port"] == 443)
            hosts = ",".join(f"host={host}" for host in port["ingress"]["http"]["hosts"])
            option = f"published=443,target={port['target_port']},{hosts},tls=auto,basic-auth={name}_users"
            site.expect_outage()  # The open requests were admitted without a password, so they must get no response.
            self._change(site, f"swarmctl service update --publish-add {option} {name}_web", {"protected": True})
            site.undo = None

    def maintain(self, name: str) -> None:
        site = self._sites[name]
        site.expect_outage()
        if self._change(site, f"swarmctl app maintenance -a {name} on", {}):
            for url in sorted(site.urls):
                if isinstance(self._hosts.request(url), dict):
                    self._report(Rule.SUCCESS, f"{name} serves at {url} during its maintenance")
        self._change(site, f"swarmctl app maintenance -a {name} off", {})

    # -- Data

    def restore(self, name: str) -> None:
        site, at, copy = self._sites[name], int(time.time()), f"{name}_copy{next(self._numbers)}"
        time.sleep(3)  # sleep: visitors write the rows that the restore must undo
        if self._require(
            f"swarmctl db restore {name}_db --as {copy} --at {time.strftime('%FT%TZ', time.gmtime(at))}"
        ).code:
            return
        undone = {
            row for row, written_at in site.writes.copy().items() if written_at > at + 2 and row.startswith("row")
        }
        site.expect_outage()
        result = self._require(f"swarmctl db promote {copy} --replace {name}_db --force")
        site.excuse_writes(at, "row")
        site.undo = None
        if isinstance(page := self._hosts.request(site.url), str) or undone & {*page["writes"]}:
            self._report(Rule.SUCCESS, f"{name} doesn't serve the restored database")
        for old in re.findall(r"`swarmctl db rm (\S+)`", result.text)[:1]:
            self._require(f"swarmctl db rm {old} --confirm {old}", Rule.REMEDY)

    def remove(self, name: str, storage: str) -> None:
        """Delete an application. If the command says how to get its data back, do that."""
        site, command = self._sites[name], f"swarmctl app rm {name}"
        if storage != "intact":
            self._enable_backups()
        promised = self._checks.wait_for_backups() if self._has_backups else {}
        site.expect_outage()
        self._require(f"swarmctl env ls -a {name} > ~/env")
        if storage != "intact":
            self._hosts.stop_storage()
            if not (result := self.terminal.run(f"{command} --confirm {name}")).code:
                self._report(Rule.BACKUP, f"`{command}` succeeds without the last backup that it promises")
            if storage == "lost":
                command = [command, *re.findall(r"`(swarmctl app rm .*)`", result.text)][-1]
                self._excuse_writes_after_backups(site, promised)
            else:
                self._hosts.start_storage()
        result = self._require(f"{command} --confirm {name}", Rule.FAILURE if storage == "intact" else Rule.REMEDY)
        if storage == "lost":
            self._hosts.start_storage()
        if result.code:
            return
        if isinstance(self._hosts.request(site.url), dict):
            self._report(Rule.SUCCESS, f"{name} serves after its removal")
        variables = {setting: site.possible[setting] for setting in ("GREETING", "VITE_API_URL")}
        site.url, site.urls, site.possible, site.past = "", set(), variables, {}
        if "permanently lost" in result.text:
            site.writes = {}
        for command in re.findall(r"run `(swarmctl \w+ restore .*)`", result.text):
            self._require(command, Rule.REMEDY)
        self._require(f"git remote set-url swarmbus swarmbus::{name} && swarmctl env set --env-file ~/env")
        self._push_first(site)

    def break_storage(self) -> None:
        self._enable_backups()
        self._hosts.stop_storage()
        if not self.terminal.run("swarmctl backup status").code:
            self._report(Rule.BACKUP, "backup status succeeds without its destination")
        self._hosts.start_storage()
        self._checks.wait_for_backups()

    def recover(self, kind: str) -> None:
        """Recover on a new server as soon as the backups are current. Only a rehearsal leaves the old servers on."""
        if max(self._hosts.servers) >= SERVERS_MAX - 3:
            return
        self._enable_backups()
        if kind == "emptied":
            self._hosts.empty_bucket()
        promised = self._checks.wait_for_backups()
        self._loss = Rule.BACKUP
        if kind == "rehearsal":
            self._hosts.destroy_server(self._install("init", "--recover ~/kit --rehearse"))
            return
        for site in self._sites.values():
            site.expect_outage()
        for number in list(self._hosts.servers):
            self._hosts.destroy_server(number)
        for site in self._sites.values():
            self._excuse_writes_after_backups(site, promised)
            site.urls, site.undo = set(), None
        self._hosts.point_domains_to(self._install("init", "--recover ~/kit"))

    def _excuse_writes_after_backups(self, site: Site, promised: dict[str, float]) -> None:
        rows_at = promised.get(f"{site.name}_db", 0.0)
        site.excuse_writes(rows_at, "row")
        # Data that the report doesn't list has the promise of the rest.
        site.excuse_writes(promised.get(f"{site.name}_persistent-files", rows_at), "file")
        if site.url and not rows_at:
            self._report(Rule.BACKUP, f"backup status omits the database of {site.name}")

    # -- Hosts and faults

    def add_node(self) -> None:
        if len(self._hosts.servers) < 3:
            self._install("node add")
        if len(self._hosts.servers) == 3:
            self._require(f"swarmctl node promote {' '.join(f'm{x}' for x in sorted(self._hosts.servers)[1:])}")

    def drain(self, index: str) -> None:
        if len(self._hosts.servers) > 1:
            node = f"m{self._choose_server(index)}"
            for site in self._sites.values():
                site.expect_outage()  # A database stops while its volume moves.
            self._require(f"swarmctl node drain --move-volumes --force {node}")
            self._require(f"swarmctl node update --availability active {node}")

    def interrupt(self, signal_name: str) -> None:
        self.terminal.interrupt(signal_name)

    def kill(self, process: str, index: str) -> None:
        self._is_disturbed = True
        # The first server is always a manager, and so has every process.
        is_anywhere = process in {"agent", "gateway"} or len(self._hosts.servers) == 3
        server = self._hosts.servers[self._choose_server(index if is_anywhere else "0")]
        status = json.loads(server.run("/opt/swarmbus/bin/supervisor status --json -d /var/lib/swarmbus"))
        for pid in (each["pid"] for each in status["processes"] if each["process"] == process and each["pid"]):
            note(f"killing the {process} of {server.name}")
            server.run(f"kill -9 {pid} || true")

    def reboot(self, index: str) -> None:
        number = self._choose_server(index)
        self._expect_fault()
        note(f"rebooting m{number}")
        # The server has its own process IDs, and 1 is its sshd.
        self.terminal.run(f"ssh m{number} 'kill -9 -1; rm -rf /dev/shm/*'", is_quiet=True)
        self._checks.check_diagnosis()
        self._require(f"ssh m{number} {shlex.quote(self._start_commands[number])}", Rule.REMEDY)

    def disconnect(self, index: str) -> None:
        number = self._choose_server(index)
        self._expect_fault()
        self._hosts.cables.disconnect(number)
        time.sleep(25)  # sleep: longer than the heartbeat timeout
        self._hosts.cables.reconnect(number)

    def poison(self, name: str) -> None:
        """Store a row that crashes the site, until the owner deletes it."""
        self._expect_fault(self._sites[name])
        self._hosts.request(self._sites[name].url, "poison")
        self._checks.check_diagnosis()
        self._require(f"""swarmctl db connect {name}_db -c "DELETE FROM writes WHERE id = 'poison'" """)


def _find_error(result: Result) -> str:
    return next((line for line in result.text.splitlines() if "error" in line), result.text[-200:])
