"""Injects faults into a real cluster, and checks that every view names the same object and cause, that the remedy
works as printed, and that the issue then clears.

The faults of a round exist at the same time, because most of them take a while to be reported.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import pytest

from swarmbus.kit.errors import DeadlineExceeded
from swarmbus.kit.model.status.issues import Issue
from swarmbus.kit.model.status.remedy import Remedy, get_remedy
from tests.support.nodes.faulty_cluster import FaultyCluster, Views, faulty_cluster
from tests.support.third_party import docker_engine
from tests.support.waiting import scaled, wait_until

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

NATIVE = "--driver process --isolation none --restart-delay 1s"
ON_MANAGER, ON_WORKER = (f"{NATIVE} --constraint node.hostname=={name}" for name in ("m1", "w1"))
CONTAINER = "--no-resolve-image --driver-opt network=none --restart-delay 1s --stop-grace-period 1s"
IDLE = "-- sleep 9999"
UNTIL_FIXED = "test -e {file} && exec sleep 9999"
"""The start of a script that works after ``fix_application``."""
WEBSITE = "-- {python} {server} {file}"
HTTP_PORT = "published={port},target=80,http,node=node.hostname==m1"
EXITS_CLEANLY = """--restart-condition on-failure {image} sh -c 'trap "exit 0" TERM; while :; do sleep 1; done'"""
READ_ONLY_COMMANDS = ("logs", "volume ls")

Step = str | Callable[[FaultyCluster, str], object]
"""A swarmctl command, or a function that receives the cluster and the fault's name."""


@dataclass(frozen=True)
class Fault:
    name: str
    """The name of the service that the fault affects."""
    service: str
    """The arguments that create the service."""
    cause: str
    """A pattern for the text of the root cause. Empty if the cluster recovers without an issue."""
    remedy: str = ""
    """The part of the root cause's remedy that ``repair`` and ``suggested`` follow."""
    before: Sequence[Step] = ()
    inject: Sequence[Step] = ()
    """The steps that break the service after it has started."""
    repair: Sequence[Step] = ()
    """The manual steps that the remedy describes."""
    suggested: str = ""
    """The start of the remedy's command that runs last."""
    root: str = ""
    """The node or service that has the root cause, if it is another object."""
    has_effect: bool = True
    """Whether the service has an issue of its own while ``root`` has one."""
    effect_remedy: str = ""
    """A part of the remedy of that issue."""

    def is_cause_in(self, text: str) -> bool:
        """Return whether a text states the cause. The service's name doesn't count."""
        return (
            re.search(self.cause, re.sub(rf"(?:^|(?<=service )){self.name}\b", "", text, flags=re.MULTILINE))
            is not None
        )


def fix_application(cluster: FaultyCluster, name: str) -> None:
    cluster.get_file(name).touch()


def install_program(cluster: FaultyCluster, name: str) -> None:
    cluster.get_file(name).symlink_to("/bin/sleep")


def restart_engine(cluster: FaultyCluster, name: str) -> None:
    cluster.engine.shut_down()
    cluster.engine.start()


SERVICE_FAULTS = (
    Fault(
        "crash-loop",
        f"{ON_MANAGER} -- sh -c '{UNTIL_FIXED}; exit 3'",
        r"failed \d\d* times.*code 3",
        "fix the cause",
        repair=[fix_application],
    ),
    Fault(
        "slow-crash",
        f"{ON_MANAGER} -- sh -c '{UNTIL_FIXED}; sleep 8; exit 4'",
        r"failed ([3-9]|\d\d+) times.*code 4",
        "fix the cause",
        repair=[fix_application],
    ),
    Fault(
        "one-slot-exits",
        f"{ON_MANAGER} --replicas 2 --restart-condition on-failure -- sh -c 'mkdir {{file}} || exec sleep 9999'",
        "runs 1 of 2 tasks.*will not be restarted",
        suggested="service update --force",
    ),
    Fault(
        "attempts-used-up",
        f"{ON_MANAGER} --restart-max-attempts 1 -- sh -c '{UNTIL_FIXED}; exit 5'",
        "code 5.*will not be restarted",
        "fix the cause",
        repair=[fix_application],
        suggested="service update --force",
    ),
    Fault("no-command", f"{ON_MANAGER} -- {{file}} 9999", "not found|[Nn]o such", "install", repair=[install_program]),
    Fault(
        "never-healthy",
        f"{ON_MANAGER} --health-cmd 'test -e {{file}}' --health-interval 2s --health-retries 1 {IDLE}",
        r"failed ([3-9]|\d\d+) times.*health",
        "fix the cause",
        repair=[fix_application],
    ),
    Fault(
        "out-of-memory",
        f"{CONTAINER} --limit-memory 32M {{image}} sh -c 'head -c 42000000 /dev/zero >/dev/shm/x && exec sleep 9999'",
        "memory",
        suggested="service update --limit-memory",
    ),
    Fault("no-image", f"{CONTAINER} {{registry}}/missing:1", "missing:1", suggested="service update --image"),
    Fault(
        "constraint",
        f"{NATIVE} --constraint node.labels.disk==ssd {IDLE}",
        "constraint",
        "label a node to satisfy node.labels.disk==ssd",
        repair=["node update --label-add disk=ssd m1"],
    ),
    Fault(
        "resources",
        f"{NATIVE} --reserve-memory 100T {IDLE}",
        "resources|memory",
        "reduce the reservations",
        repair=["service update --detach --reserve-memory 8M {name}"],
    ),
    Fault(
        "no-dependency",
        f"{ON_MANAGER} --depends-on absent {IDLE}",
        "absent",
        suggested="service update --depends-on-rm",
    ),
    Fault(
        "bad-dependency",
        f"{ON_MANAGER} --depends-on database:healthy {IDLE}",
        r"failed ([3-9]|\d\d+) times",
        "fix the cause",
        before=[
            f"service create --detach --name database {ON_MANAGER} --health-cmd 'test -e {{file}}' "
            f"--health-interval 2s --health-retries 1 {IDLE}"
        ],
        repair=[fix_application],
        root="database",
    ),
    Fault(
        "failed-job",
        f"{ON_MANAGER} --mode replicated-job --restart-condition none -- sh -c 'test -e {{file}} || exit 6'",
        "code 6",
        "fix the cause",
        repair=[fix_application],
        suggested="service update --force",
    ),
    Fault(
        "rolled-back",
        f"{ON_MANAGER} --update-failure-action rollback --health-cmd 'test -z $BAD' --health-interval 2s {IDLE}",
        "rolled back",
        inject=["service update --detach --env-add BAD=1 {name}"],
        suggested="service update",
    ),
    Fault(
        "occupied-port",
        f"{ON_MANAGER} --publish {HTTP_PORT} {WEBSITE}",
        "another program listens",
        "make the port available",
        before=[fix_application, FaultyCluster.occupy_port],
        repair=[FaultyCluster.release_port],
    ),
    Fault(
        "server-errors",
        f"{ON_MANAGER} --publish {HTTP_PORT} {WEBSITE}",
        "returns mostly 5xx",
        "find the cause",
        inject=[FaultyCluster.send_requests],
        repair=[fix_application],
    ),
    Fault(
        "not-listening",
        f"{ON_MANAGER} --publish {HTTP_PORT} -- "
        "sh -c 'until test -e {file}; do sleep 1; done; exec {python} {server} {file}'",
        "nothing is listening",
        "listen on the target port",
        inject=[FaultyCluster.send_requests],
        repair=[fix_application],
    ),
    Fault(
        "maintenance",
        f"{ON_MANAGER} --publish {HTTP_PORT},maintenance {WEBSITE}",
        "maintenance",
        "remove the port's maintenance option",
        before=[fix_application],
        inject=[FaultyCluster.send_requests],
        repair=[f"service update --detach --drop-settings --publish-add {HTTP_PORT} {{name}}"],
    ),
    Fault(
        "no-login-service",
        f"{ON_MANAGER} --publish {HTTP_PORT},forward-auth=login:80/ {WEBSITE}",
        "service login to publish its port 80",
        "run login with that port published",
        before=[
            fix_application,
            LOGIN := f"service create --detach --name login {ON_MANAGER} --publish "
            f"{HTTP_PORT.replace('{port}', '{other_port}')} {WEBSITE}",
        ],
        inject=["service rm login", FaultyCluster.send_requests],
        repair=[LOGIN],
    ),
    Fault(
        "old-certificate",
        f"{ON_MANAGER} --publish {HTTP_PORT},tls-secret=site-tls {WEBSITE}",
        "certificate.*expire",
        before=[fix_application, "secret create site-tls {expiring_certificate}"],
        suggested="secret rotate",
    ),
    Fault(
        "paused-update",
        f"{ON_MANAGER} --update-order start-first --health-cmd 'test -z $BAD' --health-interval 2s {IDLE}",
        "paused",
        inject=["service update --detach --env-add BAD=1 {name}"],
        suggested="service rollback",
    ),
    Fault(
        "drained-node",
        f"{ON_WORKER} {IDLE}",
        "w1 is drained",
        inject=["node drain --detach w1"],
        suggested="node activate",
    ),
    Fault(
        "pinned-volume",
        f"{ON_WORKER} --mount type=volume,source=data,target=/data {IDLE}",
        "w1.*drained",
        inject=["node drain --detach w1"],
        suggested="node activate",
    ),
)
CONDITION_FAULTS = (
    Fault(
        "engine-stopped",
        f"{CONTAINER} {EXITS_CLEANLY}",
        "Docker isn't running",
        "start Docker on m1",
        inject=[lambda cluster, _: cluster.engine.shut_down()],
        repair=[lambda cluster, _: cluster.engine.start()],
        root="m1",
        effect_remedy="start Docker",
    ),
    Fault(
        "full-disk",
        f"{ON_WORKER} {IDLE}",
        "low on disk space",
        "free up disk space",
        inject=[lambda cluster, _: cluster.fill_worker_disk()],
        repair=[lambda cluster, _: cluster.worker_disk.spare()],
        root="w1",
        has_effect=False,
    ),
)
OUTAGE_FAULTS = (
    Fault(
        "node-down",
        f"{ON_WORKER} {IDLE}",
        "is down",
        "start w1 again",
        inject=[lambda cluster, _: cluster.worker.kill()],
        repair=[lambda cluster, _: cluster.worker.start()],
        root="w1",
    ),
    Fault("engine-restarted", f"{CONTAINER} --replicas 2 {EXITS_CLEANLY}", "", inject=[restart_engine]),
)
ROUNDS = {
    "services": SERVICE_FAULTS,
    "node-conditions": CONDITION_FAULTS,
    "outages": OUTAGE_FAULTS,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    if reason := docker_engine.missing():
        pytest.skip(reason)
    with faulty_cluster(tmp_path_factory.mktemp("faults")) as started:
        yield started


def run_steps(cluster: FaultyCluster, fault: Fault, steps: Sequence[Step]) -> None:
    for step in steps:
        if isinstance(step, str):
            cluster.run_command(step, fault.name)
        else:
            step(cluster, fault.name)


def find_root_cause(fault: Fault, views: Views) -> Issue:
    """Return the expected root cause from the leader's list. The object's other issues must be its effects."""
    own = views.list_issues_of(fault.root or fault.name)
    root = next((each for each in own if fault.is_cause_in(each.text) and not each.caused_by), None)
    assert root is not None, f"no root cause matches {fault.cause!r}: {own}"
    effects = [each for each in views.list_issues_of(fault.name) if each != root]
    assert all(each.caused_by == root.key for each in effects), f"{effects} are not caused by {root}"
    assert all(fault.effect_remedy in each.remedy for each in effects), effects
    assert effects or not (fault.root and fault.has_effect), "the service has no issue"
    return root


def check_views(fault: Fault, views: Views) -> None:
    if not fault.cause:
        check_recovery(fault, views)
        return
    root, name = find_root_cause(fault, views), fault.root or fault.name
    assert fault.remedy in root.remedy, f"the remedy is {root.remedy!r}"
    assert root.remedy, "there is no remedy"
    assert "`swarmctl why" not in root.remedy
    row, listed = views.get_dashboard_row(name), views.get_dashboard_issue(root)
    texts = {
        "why": views.find_root_lines(views.why, name, root.name),
        "why NAME": views.find_root_lines(views.explain(name), name, root.name),
        "ls": views.issue_columns[name],
        "top": views.find_root_lines(views.top, name, root.name),
        "dashboard list": listed["text"],
        "dashboard row": row["why"],
    }
    if fault.root and fault.has_effect:
        texts["why EFFECT"] = views.find_root_lines(views.explain(fault.name), name, root.name)
        assert views.issue_columns[fault.name], "the affected service has no issue in `service ls`"
        assert views.get_dashboard_row(fault.name)["standing"] in {"bad", "warn"}
    for view, text in texts.items():
        assert fault.is_cause_in(text), f"{view} shows {text!r}"
    for text in (views.why, views.explain(name), views.top, listed["mend"]):
        assert root.remedy in text, f"{root.remedy!r} is not in {text}"
    assert (listed["effect"], row["standing"]) == (False, listed["severity"])
    views.check_headline()


def check_alert(fault: Fault, views: Views) -> None:
    root = find_root_cause(fault, views)
    sent = [each for each in views.cluster.alerts if (each["kind"], each["id"]) == (root.kind, root.id)]
    assert any(fault.is_cause_in(each["text"]) and each["remedy"] == root.remedy for each in sent), sent


def check_recovery(fault: Fault, views: Views) -> None:
    for name in {fault.name, fault.root or fault.name}:
        assert not views.list_issues_of(name), views.list_issues_of(name)
        assert views.get_dashboard_row(name)["standing"] == "good", views.get_dashboard_row(name)
        assert "is in its desired state" in views.explain(name), views.explain(name)
        assert not views.issue_columns[name]
    assert views.cluster.is_serving(fault.name), "the service lacks tasks, or its port fails"


def wait_for_all(cluster: FaultyCluster, faults: Sequence[Fault], check: Callable[[Fault, Views], object]) -> None:
    """Wait until each fault has passed a check. The faults share each reading of the views."""
    errors = dict.fromkeys((fault.name for fault in faults), "")

    def poll() -> bool:
        views = Views(cluster)
        for fault in (each for each in faults if each.name in errors):
            try:
                check(fault, views)
                del errors[fault.name]
            except AssertionError as error:
                errors[fault.name] = str(error)
        return not errors

    wait_until(poll, lambda: "\n".join([check.__name__, *(f"{key}: {text}" for key, text in errors.items())]), 120)


def follow_remedy(cluster: FaultyCluster, fault: Fault, remedy: Remedy) -> None:
    commands = [" ".join(each.argv[1:]) for each in remedy.commands if each.argv[0] == "swarmctl"]
    for command in commands:
        if command.startswith(READ_ONLY_COMMANDS):
            cluster.run_command(command, fault.name)
    run_steps(cluster, fault, fault.repair)
    if fault.suggested:
        command = next((each for each in commands if each.startswith(fault.suggested)), None)
        assert command is not None, f"{fault.name}: {remedy!r} lacks `swarmctl {fault.suggested}`"
        cluster.start_command(command.replace("IMAGE", "{image}").replace("FILE", "{certificate}"), fault.name)


@pytest.mark.parametrize("faults", ROUNDS.values(), ids=list(ROUNDS))
def test_views_agree_on_cause_and_remedy_clears_issue(cluster: FaultyCluster, faults: Sequence[Fault]) -> None:
    reported, remedies = [each for each in faults if each.cause], dict[str, str]()

    def check_started(fault: Fault, views: Views) -> None:
        assert views.get_dashboard_row(fault.name)["running"] == views.get_dashboard_row(fault.name)["desired"]

    def read_remedy(fault: Fault, views: Views) -> None:
        remedies[fault.name] = get_remedy(find_root_cause(fault, views))

    with cluster.start_round():
        for fault in faults:
            run_steps(cluster, fault, [*fault.before, f"service create --detach --name {{name}} {fault.service}"])
        wait_for_all(cluster, [each for each in faults if each.inject], check_started)
        for fault in faults:
            run_steps(cluster, fault, fault.inject)
        wait_for_all(cluster, reported, read_remedy)
        cluster.create_alert()
        wait_for_all(cluster, faults, check_views)
        wait_for_all(cluster, reported, check_alert)
        for fault in reported:
            follow_remedy(cluster, fault, remedies[fault.name])
        cluster.wait_for_commands()
        wait_for_all(cluster, faults, check_recovery)
        wait_until(lambda: Views(cluster).why == "no issues\n", lambda: Views(cluster).why)
        Views(cluster).check_headline()


def test_wait_fails_while_task_refuses_connections_and_succeeds_without_another_client(cluster: FaultyCluster) -> None:
    fault = replace(next(each for each in SERVICE_FAULTS if each.name == "not-listening"), name="slow-start")

    def is_refusal_reported() -> bool:
        assert cluster.fetch_status(fault.name) != 200
        return any(each.is_unavailable for each in cluster.client.why(fault.name).issues)

    with cluster.start_round():
        cluster.run_command(f"service create --name {{name}} {fault.service}", fault.name)
        wait_until(is_refusal_reported, "the port has an issue", 60)
        with pytest.raises(DeadlineExceeded, match="nothing is listening"):
            cluster.client.services.wait(fault.name, timeout_s=scaled(3), stable_s=0)
        fix_application(cluster, fault.name)
        # The message can still count the failed requests, because no later request has succeeded.
        assert "listening" not in cluster.client.services.wait(fault.name, timeout_s=scaled(90)).message
