"""Compares swarmctl's output with golden files."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from swarmbus import service_spec
from swarmbus.cli.formatting.inspect_views import (
    format_cluster_details,
    format_node_details,
    format_service_details,
    format_task_details,
)
from swarmbus.cli.formatting.json_view import to_json
from swarmbus.cli.formatting.output import TableCell, TextStyle, format_table_lines
from swarmbus.cli.formatting.progress import format_overall_progress, format_slot_reasons, render_progress_frame
from swarmbus.cli.formatting.tables import (
    NODE_HEADER,
    SERVICE_HEADER,
    TASK_HEADER,
    build_node_rows,
    build_service_rows,
    build_task_rows,
)
from swarmbus.cli.subcommands import extension, resource
from swarmbus.cli.swarmctl import main
from swarmbus.kit.convergence.tracker import Progress, SlotProgress, Stage
from swarmbus.kit.messages.control import ServiceStatus, TaskReply
from swarmbus.kit.model.extensions import ExtensionSpec, ResourceSpec
from swarmbus.kit.model.ids import ClusterId, ExtensionId, NodeId, ResourceId, ServiceId, TaskId, build_spec_version_id
from swarmbus.kit.model.objects import (
    Cluster,
    Endpoint,
    Extension,
    JoinTokens,
    ManagerStatus,
    Meta,
    Node,
    NodeCertificate,
    NodeDescription,
    NodeStatus,
    PortStatus,
    Resource,
    RootCa,
    Service,
    SpecVersion,
    Task,
    TaskStatus,
    UpdateStatus,
)
from swarmbus.kit.model.specs import Annotations, GenericResource, NodeSpec, Platform, Resources, ServiceSpec
from swarmbus.kit.model.states import Availability, NodeState, Reachability, Role, TaskState, UpdateState
from tests.golden.golden import check_golden

NOW = 1_700_000_600.0
META = Meta(version=12, created_at=1_700_000_000.0, updated_at=1_700_000_300.0)
ALPHA, BETA = NodeId("a" * 25), NodeId("b" * 25)
WEB = ServiceId("w" * 25)
NODES = {ALPHA: "alpha", BETA: "beta"}


def spec() -> ServiceSpec:
    return service_spec(
        "web",
        command=("python3", "-m", "http.server", "{{.Task.Port}}"),
        replicas=3,
        ports=["8080:80", "published=53,target=53,protocol=udp,mode=host"],
        env={"MODE": "fast"},
        labels={"tier": "front"},
        constraints=["node.role==worker"],
        limits=Resources(memory_bytes=64 << 20, nano_cpus=500_000_000),
    )


def service() -> Service:
    wanted = spec()
    return Service(
        id=WEB,
        meta=META,
        spec=wanted,
        spec_version=2,
        endpoint=Endpoint(spec=wanted.endpoint, ports=wanted.endpoint.ports),
        update_status=UpdateStatus(state=UpdateState.COMPLETED, started_at=NOW - 60, completed_at=NOW - 30),
    )


def task(name: str, slot: int, state: TaskState, **more: object) -> Task:
    status = TaskStatus(state=state, timestamp=NOW - 180, **more)  # type: ignore[arg-type]
    ended = state.terminal
    return Task(
        id=TaskId(name * 25),
        meta=replace(META, created_at=NOW - (500 if ended else 180)),
        service_id=WEB,
        spec_version=2,
        slot=slot,
        node_id=None if state < TaskState.ASSIGNED else ALPHA if slot % 2 else BETA,
        desired_state=TaskState.SHUTDOWN if ended else TaskState.RUNNING,
        status=status,
    )


def tasks() -> tuple[Task, ...]:
    return (
        task("1", 1, TaskState.RUNNING, ports=(PortStatus(target_port=80, port=20_001),), pid=77),
        task("2", 2, TaskState.RUNNING),
        task("3", 2, TaskState.FAILED, error="task: exit status 1", exit_code=1),
        task("5", 4, TaskState.NEW, message="waiting for service db to be running and healthy"),
        task("4", 3, TaskState.PENDING, message="no suitable node (insufficient memory on 2 nodes)"),
    )


def nodes() -> tuple[Node, ...]:
    alpha = Node(
        id=ALPHA,
        meta=META,
        spec=NodeSpec(desired_role=Role.MANAGER),
        description=NodeDescription(
            hostname="alpha",
            platform=Platform(os="linux", architecture="x86_64"),
            resources=Resources(nano_cpus=2_000_000_000, memory_bytes=8 << 30),
            drivers=("docker", "process"),
        ),
        status=NodeStatus(state=NodeState.READY, addr="192.0.2.1"),
        role=Role.MANAGER,
        remote_addr="192.0.2.1:4242",
        manager_status=ManagerStatus(raft_addr="192.0.2.1:4244", leader=True, reachability=Reachability.REACHABLE),
        certificate=NodeCertificate(issued_at=NOW - 86_400, not_after=NOW + 89 * 86_400),
    )
    beta = Node(
        id=BETA,
        meta=META,
        spec=NodeSpec(availability=Availability.DRAIN),
        description=NodeDescription(hostname="beta", drivers=("process",)),
        status=NodeStatus(state=NodeState.DOWN),
        certificate=NodeCertificate(issued_at=NOW - 87 * 86_400, not_after=NOW + 3 * 86_400),
    )
    gamma = Node(
        id=NodeId("c" * 25),
        meta=META,
        description=NodeDescription(hostname="gamma", drivers=("process",)),
        status=NodeStatus(state=NodeState.DOWN, archived=True),
        certificate=NodeCertificate(issued_at=NOW - 87 * 86_400, not_after=NOW + 300 * 86_400),
    )
    return alpha, beta, gamma


def text(lines: list[str]) -> str:
    return "\n".join(lines) + "\n"


def test_service_ls_output_matches_golden_file() -> None:
    status = ServiceStatus(service_id=WEB, desired=3, running=2)
    check_golden(
        "cli/service-ls.txt",
        text(format_table_lines(SERVICE_HEADER, build_service_rows([service()], [status], no_trunc=False))),
    )


def test_untruncated_colored_service_ls_output_matches_golden_file() -> None:
    status = ServiceStatus(service_id=WEB, desired=3, running=3)
    rows = build_service_rows([service()], [status], no_trunc=True)
    check_golden("cli/service-ls-whole.txt", text(format_table_lines(SERVICE_HEADER, rows, color=True)))


def test_service_ps_output_matches_golden_file() -> None:
    rows = build_task_rows(tasks(), names={WEB: "web"}, nodes=NODES, now=NOW, no_trunc=False)
    check_golden("cli/service-ps.txt", text(format_table_lines(TASK_HEADER, rows)))


def test_service_ps_shows_ids_when_names_are_not_resolved() -> None:
    rows = build_task_rows(tasks(), names={}, nodes={}, now=NOW, no_trunc=True)
    check_golden("cli/service-ps-ids.txt", text(format_table_lines(TASK_HEADER, rows)))


def test_node_ls_output_matches_golden_file() -> None:
    check_golden(
        "cli/node-ls.txt",
        text(format_table_lines(NODE_HEADER, build_node_rows(nodes(), local_node_id=ALPHA, now=NOW, no_trunc=False))),
    )


def test_service_inspect_output_matches_golden_file() -> None:
    check_golden("cli/service-inspect.txt", text(format_service_details(service())))


def test_node_inspect_output_matches_golden_file() -> None:
    check_golden("cli/node-inspect.txt", text(format_node_details(nodes()[0], relay=None)))


def test_task_inspect_output_matches_golden_file() -> None:
    template = SpecVersion(
        id=build_spec_version_id(WEB, 2),
        service_id=WEB,
        version=2,
        annotations=Annotations(name="web"),
        task=spec().task,
    )
    reply = TaskReply(task=tasks()[0], spec=template)
    check_golden("cli/task-inspect.txt", text(format_task_details(reply, service_name="web", nodes=NODES)))


def test_extension_and_resource_command_output_matches_golden_files() -> None:
    kind = Extension(
        id=ExtensionId("e" * 25),
        meta=META,
        spec=ExtensionSpec(
            annotations=Annotations(name="widget", labels={"team": "blue"}), description="what the shop sells"
        ),
    )
    item = Resource(
        id=ResourceId("r" * 25),
        meta=META,
        spec=ResourceSpec(
            annotations=Annotations(name="lamp", labels={"room": "hall"}), kind="widget", payload=b"watts: 9\nred: no\n"
        ),
    )
    kinds = [extension.EXTENSION.build_table_row(kind, NOW, no_trunc=False)]
    check_golden("cli/extension-ls.txt", text(format_table_lines(extension.EXTENSION.table_header, kinds)))
    check_golden("cli/extension-inspect.txt", text(extension.format_extension_details(kind)))
    rows = [resource.RESOURCE.build_table_row(item, NOW, no_trunc=False)]
    check_golden("cli/resource-ls.txt", text(format_table_lines(resource.RESOURCE.table_header, rows)))
    check_golden("cli/resource-inspect.txt", text(resource.format_resource_details(item)))


def test_cluster_inspect_output_matches_golden_file() -> None:
    cluster = Cluster(
        id=ClusterId("c" * 25),
        meta=META,
        root_ca=RootCa(digest="d1g35t", join_tokens=JoinTokens(worker="SWMTKN-1-w", manager="SWMTKN-1-m")),
    )
    check_golden("cli/cluster-inspect.txt", text(format_cluster_details(cluster)))


def test_service_json_output_matches_golden_file() -> None:
    check_golden("cli/service.json", to_json(service()) + "\n")


def progress(stage: Stage) -> Progress:
    slots = tuple(
        SlotProgress(
            slot=slot,
            node_id=ALPHA,
            task_id=TaskId("t"),
            state=state,
            current=current,
            reason=reason,
        )
        for slot, state, current, reason in (
            (1, TaskState.RUNNING, True, ""),
            (2, TaskState.STARTING, True, ""),
            (
                3,
                TaskState.PENDING,
                True,
                "no suitable node (insufficient memory on 2 nodes; scheduling constraints on 1 node)",
            ),
            (4, TaskState.RUNNING, False, ""),
        )
    )
    return Progress(service_id=WEB, name="web", stage=stage, done=1, desired=4, slots=slots, message="")


def test_terminal_progress_output_matches_golden_file() -> None:
    check_golden("cli/progress.txt", text(render_progress_frame(progress(Stage.WORKING), width=60, color=False)))


def test_progress_display_is_collapsed_when_service_has_many_tasks() -> None:
    one = progress(Stage.WORKING)
    many = replace(one, slots=tuple(replace(one.slots[2], slot=n) for n in range(1, 40)), desired=39, done=0)
    check_golden("cli/progress-many.txt", text(render_progress_frame(many, width=60, color=False)))


@pytest.mark.parametrize("stage", list(Stage))
def test_non_terminal_progress_output_matches_golden_file(stage: Stage) -> None:
    step = replace(progress(stage), message="the update is paused" if stage is Stage.FAILED else "")
    check_golden(f"cli/progress-{stage.value}.txt", text([format_overall_progress(step), *format_slot_reasons(step)]))


@pytest.mark.parametrize(
    ("name", "args"),
    [("top", ["--help"]), ("service", ["service", "--help"]), ("service-create", ["service", "create", "--help"])],
)
def test_help_output_matches_golden_file(name: str, args: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(args) == 0
    check_golden(f"cli/help-{name}.txt", capsys.readouterr().out)


def test_table_strips_terminal_escape_sequences() -> None:
    lines = format_table_lines(("A",), [("\x1b[2Jgone\nnext",)])
    assert lines == ["A", " [2Jgone next"]


def test_help_works_without_control_socket(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["node", "ls", "--help"]) == 0
    assert "--no-trunc" in capsys.readouterr().out


def test_task_output_shows_preemption_reason_and_generic_resources() -> None:
    task = replace(
        tasks()[0],
        desired_state=TaskState.SHUTDOWN,
        reason="made room for service db",
        generic=(GenericResource(kind="gpu", count=2, names=("U1", "U2")), GenericResource(kind="fpga", count=1)),
    )
    (row,) = build_task_rows([task], names={WEB: "web"}, nodes=NODES, now=NOW, no_trunc=False)
    assert "preempted by service db" in format_table_lines(TASK_HEADER, [row])[1]
    page = text(format_task_details(TaskReply(task=task), service_name="web", nodes=NODES))
    assert "preempted by service db" in page
    assert "gpu: U1, U2" in page
    assert "fpga: 1" in page


def test_task_row_shows_kill() -> None:
    task = replace(tasks()[0], status=replace(tasks()[0].status, state=TaskState.SHUTDOWN, exit_code=137))
    (row,) = build_task_rows([task], names={WEB: "web"}, nodes=NODES, now=NOW, no_trunc=False)
    assert "Shutdown (killed)" in format_table_lines(TASK_HEADER, [row])[1]


def test_tasks_on_unreachable_nodes_do_not_count_as_running() -> None:
    status = ServiceStatus(service_id=WEB, running=3, desired=3, completed=0, unknown=2)
    ((_, _, _, replicas, *_),) = build_service_rows([service()], [status], no_trunc=False)
    assert replicas == TableCell("1/3 (2 unreachable)", TextStyle.WAITING)
    [task, *_] = tasks()
    assert task.node_id is not None
    (row,) = build_task_rows(
        [task], names={WEB: "web"}, nodes=NODES, now=NOW, no_trunc=False, node_states={task.node_id: "down"}
    )
    assert TableCell("Node down, was running", TextStyle.WAITING) in row
