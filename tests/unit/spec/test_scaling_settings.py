"""Tests the flags, stack file keys, validation, warnings, and plans of autoscaling and canary releases."""

from __future__ import annotations

import math
import shlex
from functools import cache

import pytest
from msgspec.structs import replace

from swarmbus.cli.formatting.redaction import redact_secrets
from swarmbus.cli.formatting.tables import build_service_rows
from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.subcommands.service_flags import add_service_create_flags, add_service_update_flags
from swarmbus.features.applications.detection.procfile import render_stack_file
from swarmbus.features.applications.workflows.source.app_stack_file import _get_current_scaling
from swarmbus.features.volume_backups.workflows.restore_tests import VolumeUser, restore_test_spec
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.messages.control import ServiceStatus
from swarmbus.kit.model.ids import NetworkId, NodeId, ServiceId
from swarmbus.kit.model.networking.ingress import get_effective_ports
from swarmbus.kit.model.objects import Service, UpdateStatus
from swarmbus.kit.model.one_off_spec import build_one_off_spec
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStatus, CanaryStep, ScaleStatus, ScaleTarget
from swarmbus.kit.model.specs import NetworkAttachmentConfig, Replicated, ServiceSpec, UpdateConfig
from swarmbus.kit.model.states import UpdateState
from swarmbus.kit.model.syntax import scaling_syntax as syntax
from swarmbus.kit.model.syntax.flatten import to_json_value
from swarmbus.kit.model.validation.validate import find_service_errors
from swarmbus.kit.model.workloads.scaling import with_fixed_replicas
from swarmbus.operations.context import CallbackReporter, Context
from swarmbus.operations.scaling import build_no_task_error
from swarmbus.releases.workflows.planning.plan import DeploymentPlan, format_plan, plan_services
from swarmbus.spec.flags.service import apply_update_flags, build_spec_from_create_flags
from swarmbus.spec.scaling_warnings import find_scaling_warnings
from swarmbus.spec.stack.file import StackFile, parse_stack_files

AUTOSCALED = "--replicas 2..10 --target requests=20 -p 80:80"
WEB = ServiceId("web")


@cache
def build_parser(*, is_update: bool) -> CommandParser:
    parser = CommandParser("service", "")
    (add_service_update_flags if is_update else add_service_create_flags)(parser)
    return parser


def create(arguments: str, name: str = "web") -> ServiceSpec:
    flags = build_parser(is_update=False).parse_args(["--name", name, *shlex.split(arguments)])
    flags.words, flags.dashed = ["web:1"], None
    return build_spec_from_create_flags(flags)


def update(old: ServiceSpec, arguments: str) -> ServiceSpec:
    flags = build_parser(is_update=True).parse_args(shlex.split(arguments))
    flags.words, flags.dashed = [], None
    return apply_update_flags(old, flags)


def read_stack(deploy: str, image: str = "web:1") -> StackFile:
    text = f"services:\n  redis: {{image: redis}}\n  web: {{image: '{image}', ports: ['80:80'], deploy: {deploy}}}\n"
    return parse_stack_files([("shop.yaml", text)], "shop", {})


def describe_error(error: pytest.ExceptionInfo[InvalidArgument]) -> str:
    return "\n".join(f"{each.path}: {each.reason}: {each.hint}" for each in error.value.problems)


@pytest.mark.parametrize(
    "text", ["requests=20", "rps=0.005", "cpu=70%", "cpu=0.5", "memory=512m", "memory=1048577", "q.jobs=1234567.25"]
)
def test_target_round_trips(text: str) -> None:
    assert syntax.format_target(syntax.parse_target(text, "--target")) == text


@pytest.mark.parametrize("text", ["none", "5%,25%,50%", "0%:manual,100%:10m", "0.5%:1m30s"])
def test_canary_steps_round_trip(text: str) -> None:
    assert syntax.format_canary_steps(syntax.parse_canary_steps(text, "--update-canary")) == text


def test_flags_set_range_targets_metrics_and_canary_steps() -> None:
    spec = create(
        f"{AUTOSCALED} --target cpu=70% --scale-down-delay 1m --metric 'n=echo a=1' --update-canary 5%:manual"
    )
    targets = (ScaleTarget(metric="requests", value=20), ScaleTarget(metric="cpu", value=70, is_percent=True))
    assert spec.autoscale == Autoscale(min_replicas=2, max_replicas=10, targets=targets, scale_down_delay_s=60)
    assert (spec.mode, spec.metrics) == (Replicated(replicas=10), {"n": "echo a=1"})
    assert spec.update.canary == (CanaryStep(percent=5, is_manual=True),)
    assert update(spec, "--image web:1") == spec
    assert update(spec, "--target rps=5").autoscale.targets == (ScaleTarget(metric="rps", value=5),)
    assert update(spec, "--metric-add m=true --metric-rm n").metrics == {"m": "true"}
    assert update(spec, "--update-canary none").update == UpdateConfig()
    assert update(spec, "--replicas 3") == replace(spec, autoscale=None, mode=Replicated(replicas=3))
    assert update(spec, "--replicas 0..1 --target none").autoscale.targets == ()


def test_pin_lasts_until_update_sets_range() -> None:
    pinned = with_fixed_replicas(create(AUTOSCALED), 5)
    assert update(pinned, "--target requests=5").mode == Replicated(replicas=5)
    assert update(pinned, "--replicas 2..10") == create(AUTOSCALED)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--replicas 2..10", "needs a target: add --target requests=20"),
        ("--replicas 10..2", "minimum that is greater"),
        ("--replicas 2..", "is not a range"),
        ("--replicas 0..0 -p 80:80", "max_replicas: must be between 1"),
        ("--replicas 1..9999999 --target cpu=1", "max_replicas: must be between 1"),
        ("--target cpu=1", "requires a range"),
        ("--scale-down-delay 1m", "requires a range"),
        ("--replicas 0..1", "nothing can wake"),
        ("--replicas 0..2 --target web.own=1", "nothing can wake"),
        ("--replicas 0..1 -p 80:80/udp", "needs a published TCP port"),
        ("--replicas 1..2 --target rps=1 -p published=80,target=80,mode=host", "needs a published TCP port"),
        ("--replicas 1..2 --target rps=1 -p 80:80 -l swarmbus.ingress.80.plane=nft", "needs a published TCP port"),
        ("--replicas 1..2 --target cpu=1 --mode global", "only replicated services that restart"),
        ("--replicas 1..2 --target cpu=1 --mode replicated-job", "only replicated services that restart"),
        ("--replicas 1..2 --target cpu=1 --restart-condition none", "only replicated services that restart"),
        ("--replicas 1..2 --target cpu=1 --scale-down-delay 0", "between 1s and 7d"),
        ("--replicas 1..2 --target cpu=0", "must be between"),
        ("--replicas 1..2 --target cpu=nan", "must be a positive number"),
        ("--replicas 1..2 --target latency=1", "is not a known target"),
        ("--replicas 1..2 --target q.jobs=5%", "only cpu and memory"),
        ("--replicas 1..2 --target memory=70", "add a unit"),
        ("--replicas 1..2 --target memory=70%", "needs a memory reservation or limit"),
        ("--metric a.b=true", "is not a valid metric name"),
        ("--metric jobs=", "needs a command"),
        ("--metric jobs=true --mode replicated-job", "a job cannot have metrics"),
        ("--update-canary 5", "doesn't start with a percentage"),
        ("--update-canary 5%,", "doesn't start with a percentage"),
        ("--update-canary 5%:soon", "is not a duration"),
        ("--update-canary 5%:0s", "between 1s and 7d"),
        ("--update-canary 25%,25%", "greater than the previous step"),
        ("--update-canary 101%", "and 100%"),
        ("--update-canary 0%", "sends no requests"),
        ("--update-canary 5% --mode global", "only replicated services"),
        ("--update-canary 5% --mount source=data,target=/d", "volume data allows only one"),
        ("--update-canary 5% --replicas 3 --mount source=d{{.Task.Slot}},target=/d", "allows only one"),
        ("-p published=80,target=80,no-wake=healthz", "is not a path"),
        ("-p published=80,target=80,canary-header=Host", "header that the gateway manages"),
    ],
)
def test_invalid_scaling_flags_are_rejected(arguments: str, error: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        create(arguments)
    assert error in describe_error(raised)


@pytest.mark.parametrize(
    "arguments",
    ["--replicas 0..5 --target redis.jobs=100", "--update-canary 5% --mount source=cache,target=/d,volume-pin=no"],
)
def test_queue_worker_needs_no_port_and_canary_may_use_cache_volume(arguments: str) -> None:
    assert find_service_errors(create(arguments)) == ()


@pytest.mark.parametrize("number", [math.nan, math.inf, -1.0, 1e300])
def test_validation_rejects_extreme_numbers_from_api_clients(number: float) -> None:
    spec = create(AUTOSCALED)
    for changed in (
        replace(spec, autoscale=replace(spec.autoscale, scale_down_delay_s=number)),
        replace(spec, autoscale=replace(spec.autoscale, targets=(ScaleTarget(metric="rps", value=number),))),
        replace(spec, update=UpdateConfig(canary=(CanaryStep(percent=number),))),
        replace(spec, update=UpdateConfig(canary=(CanaryStep(percent=5, duration_s=number),))),
    ):
        assert len(find_service_errors(changed)) == 1


def test_validation_rejects_repeated_target() -> None:
    spec = create(AUTOSCALED)
    (problem,) = find_service_errors(
        replace(spec, autoscale=replace(spec.autoscale, targets=spec.autoscale.targets * 2))
    )
    assert problem.reason == "repeats a target"


def test_labels_set_scaling_port_options() -> None:
    spec = create("-p 80:80 -l swarmbus.ingress.80.no-wake=/a,/b -l swarmbus.ingress.80.canary-header=X-Canary")
    http = get_effective_ports(spec)[0].ingress.http
    assert (http.no_wake, http.canary_header) == (("/a", "/b"), "X-Canary")


@pytest.mark.parametrize("canary", ["[5%, '50%:manual']", "'5%, 50%:manual'"])
@pytest.mark.parametrize("target", ["{redis.jobs: 100, other_q.jobs: 1}", "[redis.jobs=100, other_q.jobs=1]"])
def test_stack_file_sets_scaling_and_resolves_targets_within_stack(canary: str, target: str) -> None:
    file = read_stack(
        f"{{replicas: 3, x-autoscale: {{min: 0, max: 4, target: {target}, scale_down_delay: 1m}}, "
        f"x-metrics: {{n: echo $$N}}, update_config: {{x-canary: {canary}}}}}"
    )
    expected = create(
        "--replicas 0..4 --target shop_redis.jobs=100 --target other_q.jobs=1 --scale-down-delay 1m "
        "--metric 'n=echo $N' --update-canary 5%,50%:manual"
    )
    for field in ("mode", "autoscale", "metrics", "update"):
        assert getattr(file.services[1], field) == getattr(expected, field)
    assert "deploy.replicas is ignored: x-autoscale sets" in file.warnings[0]


@pytest.mark.parametrize(
    ("deploy", "error"),
    [
        ("{x-autoscale: {min: 2}}", "must specify the maximum"),
        ("{x-autoscale: {max: 2, targets: {cpu: 1}}}", "is an unknown key"),
        ("{x-autoscale: {min: 3, max: 2, target: {cpu: 1}}}", "min_replicas"),
        ("{x-autoscale: true}", "is not a range"),
        ("{rollback_config: {x-canary: 5%}}", "a rollback cannot have canary steps"),
        ("{x-canary: 5%}", "move it to deploy.update_config"),
    ],
)
def test_invalid_scaling_keys_are_rejected_with_location(deploy: str, error: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        read_stack(deploy)
    assert error in describe_error(raised)
    assert raised.value.problems[0].path.startswith("shop.yaml:3")


def test_later_stack_file_replaces_canary_steps_and_merges_targets() -> None:
    template = "services: {web: {image: web, deploy: {x-autoscale: {max: 2, target: T}, update_config: {x-canary: C}}}}"
    base = template.replace("T", "[cpu=1, q.jobs=5]").replace("C", "[5%, 25%]")
    override = template.replace("T", "{cpu: 2}").replace("C", "[50%]")
    (web,) = parse_stack_files([("base", base), ("override", override)], "shop", {}).services
    assert list(map(syntax.format_target, web.autoscale.targets)) == ["cpu=2", "q.jobs=5"]
    assert web.update.canary == (CanaryStep(percent=50),)


def test_stack_file_of_procfile_preserves_scaling_settings_and_removes_pin() -> None:
    spec = create(f"{AUTOSCALED} --target memory=1g --update-canary 0%:manual,12.5%:10m")
    spec = replace(spec, metrics={"no": "echo \"$A\" '${B}' \\ é😀 # {a: b}\nwc -l"})
    text = render_stack_file("shop", ["web"], {"web": 5}, 8000, {"web": with_fixed_replicas(spec, 5)})
    file = parse_stack_files([("Procfile", text.replace("build: .", "image: web"))], "", {})
    (web,) = file.services
    assert (web.mode, web.autoscale, web.metrics) == (spec.mode, spec.autoscale, spec.metrics)
    assert (web.update.canary, file.warnings) == (spec.update.canary, ())


def test_plan_shows_kept_replicas_canary_steps_and_removed_pin() -> None:
    deploy = "{x-autoscale: {min: 2, max: 10, target: {requests: 20}}, update_config: {x-canary: [5%, 25%, 40%]}}"
    old, new = read_stack(deploy).services[1], read_stack(deploy.replace("20", "30"), "web:2").services[1]

    def plan(service: Service, spec: ServiceSpec) -> str:
        return "\n".join(format_plan(DeploymentPlan(stack="shop", steps=plan_services([spec], [service], prune=False))))

    running = Service(id=WEB, spec=old, scale=ScaleStatus(replicas=7))
    assert "nothing to do" in plan(running, old)
    assert "keeps its 7 replicas (auto 2..10)\n    canary 5%, 25%, 40%, up to 4 extra tasks" in plan(running, new)
    assert "autoscale.targets: requests=20 → requests=30" in plan(running, new)
    unpinned = plan(Service(id=WEB, spec=with_fixed_replicas(old, 12)), old)
    assert "autoscale.is_pinned: True → False\n    scales from 12 to 10 replicas" in unpinned
    assert "mode.replicas" not in unpinned


def test_scaling_warnings_name_missing_metric_unreachable_target_and_shared_network() -> None:
    def on_network(spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, task=replace(spec.task, networks=(NetworkAttachmentConfig(target=NetworkId("n")),)))

    queue = on_network(create("--metric jobs=true", "queue"))
    targets = "--target queue.jobs=1 --target queue.other=1 --target gone.jobs=1 --target cpu=70"
    web = on_network(create(f"--replicas 0..3 -p 80:80 --limit-cpu 1 {targets}"))
    warnings = list(find_scaling_warnings([web], [queue, web]))
    expected = ("has no metric other", "there is no service gone", "its cpu limit", "shares a network with queue")
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True))
    assert not list(find_scaling_warnings([on_network(create("--replicas 0..3 --target queue.jobs=1"))], [queue]))


def test_service_list_shows_scaling_notes_except_in_templates() -> None:
    def format_cell(service: Service, count: int, *, is_plain: bool = False) -> str:
        status = ServiceStatus(service_id=WEB, desired=count, running=count, canary=1)
        return build_service_rows([service], [status], no_trunc=False, is_plain=is_plain)[0][3].text

    auto = Service(id=WEB, spec=create(AUTOSCALED))
    asleep = Service(id=WEB, spec=create("--replicas 0..1 -p 80:80"), scale=ScaleStatus(replicas=0))
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=1, canary=CanaryStatus(percent=5))
    assert format_cell(auto, 7) == "7/7 (auto 2..10)"
    assert format_cell(auto, 7, is_plain=True) == "7/7"
    assert format_cell(asleep, 0) == "0/0 (asleep)"
    assert format_cell(replace(auto, spec=with_fixed_replicas(auto.spec, 5)), 5) == "5/5 (pinned)"
    assert format_cell(Service(id=WEB, spec=create(""), update_status=status), 4) == "4/4 (+1 canary at 5%)"
    assert "asleep" in str(build_no_task_error(asleep))


def test_one_off_task_and_restore_test_have_no_scaling_settings() -> None:
    source = Service(id=WEB, spec=create(f"{AUTOSCALED} --metric n=true --update-canary 5%"))
    consumer = VolumeUser(source, 1, frozenset({"data"}))
    for spec in (
        build_one_off_spec(source, "once", (), ()),
        restore_test_spec(consumer, name="test", volume="copy", node=NodeId("n1"), network=None),
    ):
        assert (spec.autoscale, spec.metrics, spec.update.canary) == (None, {}, ())


def test_procfile_deployment_drops_metrics_when_service_gains_host_access() -> None:
    events = []
    context = Context(None, CallbackReporter(events.append))
    container = Service(id=WEB, spec=create("--metric n=id", "shop_web"))
    native = replace(container, spec=replace(container.spec, task=replace(container.spec.task, driver="process")))
    assert _get_current_scaling(context, "shop", [container], is_native=False)["web"].metrics
    assert _get_current_scaling(context, "shop", [native], is_native=True)["web"].metrics
    assert not _get_current_scaling(context, "shop", [container], is_native=True)["web"].metrics
    assert len(events) == 1


def test_support_bundle_redacts_metric_commands() -> None:
    assert "hunter2" not in str(redact_secrets(to_json_value(create("--metric 'jobs=redis-cli -a hunter2 llen jobs'"))))
