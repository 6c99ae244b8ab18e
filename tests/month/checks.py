"""Observes the sites, ``why``, and ``backup status``, and has the model judge them. It follows the remedies that it sees."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable, Iterable, Iterator

from tests.month.hosts import Hosts
from tests.month.model import Report, Rule, Site
from tests.month.terminal import Terminal
from tests.support.waiting import scaled

SETTLE_S = 150
"""Longer than a node's heartbeat timeout, a task's longest restart delay, and the period of a backup."""
REMEDY_AFTER_S = 30
DIAGNOSIS_S = 60
_READS = re.compile(r"swarmctl (logs|why|history|app info|\w+ ls|app domain ls)\b(?!.*( -f|\b[A-Z]{3,}\b))")
_DISCARDS_DATA = {"rm", "pin", "restore", "promote"}
_IDLE_STATUSES = {"running", "degraded", "down", "maintenance", "stopped"}


def poll(describe: Callable[[], str], timeout_s: float, on_delay: Callable[[], None] = lambda: None) -> str:
    """Wait until ``describe`` finds no problem, and return the problem that remains."""
    started_at = time.time()
    while (problem := describe()) and time.time() - started_at < scaled(timeout_s):
        if time.time() - started_at > scaled(REMEDY_AFTER_S):
            on_delay()
        time.sleep(2)  # sleep: polling interval
    return problem


class Checks:
    def __init__(self, hosts: Hosts, terminal: Terminal, sites: Iterable[Site], report: Report) -> None:
        self._hosts, self._terminal, self._sites, self._report = hosts, terminal, list(sites), report
        self._tried: set[str] = set()

    @property
    def _deployed(self) -> list[Site]:
        return [site for site in self._sites if site.url]

    def check(self, *, is_disturbed: bool, loss: Rule = Rule.WRITES) -> None:
        """Judge the sites. Only after a fault do they get time, because otherwise, a command's exit is its promise."""
        # The first good samples after a fault can be left over from before it.
        for _ in range(3 * is_disturbed):
            if problem := poll(self._describe_outage, SETTLE_S, self._follow_issues):
                self._report(Rule.SERVING, problem)
                break
            time.sleep(scaled(1))  # sleep: the interval between samples
        apps = self.read_apps()
        for site in self._deployed:
            self._check_site(site, apps.get(site.name), loss)
        for site in self._sites:
            site.compare_requests(self._report)
        if problem := poll(lambda: self._describe_false_alarm(apps), DIAGNOSIS_S if is_disturbed else 10):
            self._report(Rule.DIAGNOSIS, problem)
        self._tried.clear()

    def read_apps(self) -> dict[str, dict]:
        """Return the output of ``app ls``, and take the sites' addresses from it."""
        apps = {app["name"]: app for app in self._terminal.read("app ls") or ()}
        for site in self._deployed:
            site.url = apps.get(site.name, {}).get("url") or site.url
            site.urls.add(site.url)
        return apps

    def _describe_outage(self) -> str:
        apps = self.read_apps()
        for site in self._deployed:
            if (status := apps.get(site.name, {}).get("status")) not in _IDLE_STATUSES:
                return f"{site.name} has the status {status}"
            if any(each["running"] < each["desired"] for each in apps[site.name]["processes"] if not each["is_job"]):
                return f"{site.name} lacks tasks"
            if isinstance(page := self._hosts.request(site.url), str):
                return f"{site.name} doesn't serve: {page}"
        if (operations := self._terminal.read("operation ls")) is None:
            return "operation ls fails"
        active = [each for each in operations if not each["finished_at"]]
        return f"an operation doesn't finish: {active}" if active else ""

    def _check_site(self, site: Site, app: dict | None, loss: Rule) -> None:
        for _ in range(3):  # Each replica gets a request.
            read_at, page = time.time(), self._hosts.request(site.url)
            if isinstance(page, str):
                self._report(Rule.REJECTION if site.was_rejected else Rule.SUCCESS, f"{site.name} responds with {page}")
                return
            site.compare_writes(page.pop("writes"), read_at, loss, self._report)
            if page.pop("prices") != page["version"]:
                self._report(Rule.SUCCESS, f"{site.name} serves {page['version']} with a file of another version")
            site.compare(page, self._report)
        domains = [setting for setting in site.possible if setting.startswith("https:")]
        seen: dict[str, object] = {url: isinstance(self._hosts.request(url), dict) for url in domains}
        seen["replicas"] = sum(each["running"] for each in (app or {}).get("processes", ()) if each["name"] == "web")
        site.compare(seen, self._report)
        for url in sorted({*site.urls, *domains}) if site.get("protected") else ():
            if isinstance(self._hosts.request(url, has_login=False), dict):
                self._report(Rule.PROTECTION, f"{site.name} responds at {url} without a password")
                site.urls.discard(url)

    def _describe_false_alarm(self, apps: dict[str, dict]) -> str:
        issues = self._terminal.read("why")
        if issues is None:
            return "why fails, although the sites serve"
        if alarms := [issue["text"] for issue in issues if issue["severity"] == "bad"]:
            return f"why reports a failure, although the sites serve: {alarms[0]}"
        if any(app["status"] != "running" for app in apps.values()):
            apps |= self.read_apps()
        statuses = {site.name: apps.get(site.name, {}).get("status") for site in self._deployed}
        return "" if {*statuses.values()} <= {"running"} else f"the sites serve, but their statuses are {statuses}"

    def check_diagnosis(self) -> None:
        """During a fault, wait until each site serves or is named. If ``why`` fails, it claims nothing."""

        def describe_unnamed_outage() -> str:
            broken = [
                site.name for site in self._deployed if isinstance(self._hosts.request(site.url, timeout_s=3), str)
            ]
            issues = self._terminal.read("why") if broken else None
            if issues is None or any((issue["kind"], issue["severity"]) == ("node", "bad") for issue in issues):
                return ""
            unnamed = {*broken} - {issue["stack"] for issue in issues if issue["severity"] == "bad"}
            return f"why doesn't name {' or '.join(unnamed)}, which is down" if unnamed else ""

        if problem := poll(describe_unnamed_outage, DIAGNOSIS_S):
            self._report(Rule.DIAGNOSIS, problem)

    def wait_for_backups(self) -> dict[str, float]:
        """Wait until ``backup status`` calls everything current, and return the time up to which it promises each item."""
        items: list[dict] = []

        def describe() -> str:
            items[:] = (self._terminal.read("backup status") or {}).get("items", ())
            waiting = [x for x in items if x["is_copying"] or not x["as_of"] or (x["problem"] and not x["is_warning"])]
            return f"backups don't become current: {waiting}" if waiting or not items else ""

        if problem := poll(describe, 2 * SETTLE_S, lambda: self._follow(items)):
            self._report(Rule.REMEDY, problem)
        return {item["name"]: item["as_of"] for item in items}

    # -- Remedies

    def follow_hints(self, text: str) -> None:
        """Run the commands in an error that only read. The others are the user's choice, which the steps make."""
        for command in dict.fromkeys(filter(_READS.match, re.findall(r"`(swarmctl [^`]+)`", text))):
            if self._terminal.run(command).code:
                self._report(Rule.REMEDY, f"`{command}` fails")

    def _follow_issues(self) -> None:
        self._follow(issue for issue in self._terminal.read("why") or () if issue["severity"] == "bad")

    def _follow(self, issues: Iterable[dict]) -> None:
        for command in _list_safe_remedies(issues):
            if command not in self._tried:
                self._tried.add(command)
                for site in self._deployed:
                    if site.name in command and re.search("rollback|--to", command):
                        site.expect_any_past_value()
                if self._terminal.run(command).code in {2, 3, 7}:  # It is invalid, or names nothing.
                    self._report(Rule.REMEDY, f"`{command}` is rejected")


def _list_safe_remedies(issues: Iterable[dict]) -> Iterator[str]:
    for issue in issues:
        for command in issue.get("commands", ()):
            if command["kind"] == "ready" and _DISCARDS_DATA.isdisjoint(command["argv"]):
                yield shlex.join(command["argv"])
