"""Nothing that a user types is ignored silently.

These tests enumerate the parsers, so they cover each new command and flag. If one fails for a new flag, implement the
flag or declare the combination (see ``spec/flags/checking_parser.py``).
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import combinations
from pathlib import Path

import pytest
from msgspec.structs import replace

import swarmbus
from swarmbus.cli.framework.command_registry import build_command_parser, list_command_groups
from swarmbus.cli.node.ignored_settings import find_ignored_settings
from swarmbus.cli.subcommands.cluster_flags import SETTINGS
from swarmbus.cli.supervisor import build_argument_parser
from swarmbus.cli.supervisor import run as run_supervisor
from swarmbus.cli.swarmctl import main
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.quotas import RESOURCES
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.raft.tool import build_parser as build_raft_parser
from swarmbus.spec.flags.checking_parser import CheckingParser, get_argument_name, is_repeatable
from swarmbus.spec.flags.ignored import find_ignored_flags
from swarmbus.spec.flags.service import apply_update_flags, build_spec_from_create_flags
from swarmbus.spec.flags.swarm import ObjectIdsByName
from swarmbus.supervisor.config import NodeSettings
from tests.support.fakes.control_server import ServedSocket

Capture = pytest.CaptureFixture[str]


def list_parsers() -> Iterator[CheckingParser]:
    yield from (
        build_command_parser(group, command) for group in list_command_groups() for command in group.load_commands()
    )
    for top in build_argument_parser(), build_raft_parser():
        (subcommands,) = (each for each in top._actions if isinstance(each, argparse._SubParsersAction))
        yield from subcommands.choices.values()


PARSERS = {parser.prog: parser for parser in list_parsers()}


def list_flags(parser: CheckingParser) -> dict[str, argparse.Action]:
    actions = (each for each in parser._actions if each.option_strings and each.default is not argparse.SUPPRESS)
    return {get_argument_name(each): each for each in actions}


def choose_values(action: argparse.Action) -> list[str]:
    return list(map(str, action.choices or ("1", "2")))


def collect_warnings(parser: CheckingParser, *arguments: str) -> str:
    """Parse the arguments along with the required ones."""
    required = [each for each in parser._actions if each.required and each.nargs not in {"*", argparse.REMAINDER}]
    positionals = [choose_values(each)[0] for each in required if not each.option_strings]
    flags = [f"{each.option_strings[-1]}={choose_values(each)[0]}" for each in required if each.option_strings]
    return "\n".join(parser.parse_args([*positionals, *flags, *arguments]).warnings)


# -- every flag of every command


def test_repeated_flag_or_empty_flag_value_causes_warning() -> None:
    for prog, parser in PARSERS.items():
        for name, action in list_flags(parser).items():
            if action.nargs == 0:
                continue
            if not is_repeatable(action):
                repeated = [f"{name}={value}" for value in choose_values(action)[:2]]
                assert f"{name} takes one value" in collect_warnings(parser, *repeated), prog
            elif re.fullmatch(r"\w+=VALUE", str(action.metavar)) and name != "--filter":
                assert f"{name} sets 'a' more than once" in collect_warnings(parser, f"{name}=a=1", f"{name}=a=2")
            if not action.choices and action.type is not int and name not in parser.clearable:
                assert f"{name} is empty" in collect_warnings(parser, f"{name}="), prog


def test_parser_warning_rules_refer_only_to_existing_arguments() -> None:
    for prog, parser in PARSERS.items():
        declared = {*parser.clearable, *parser.multivalued, *(name for rule in parser.rules for name in rule[:2])}
        assert declared <= set(map(get_argument_name, parser._actions)), prog


def test_timeout_flags_cause_warning_when_combined_with_detach_or_dry_run() -> None:
    for prog, parser in PARSERS.items():
        flags = list_flags(parser)
        for mode in flags.keys() & {"--detach", "--print", "--dry-run"}:
            if mode == "--detach" and "--failure-action" in flags:  # The leader applies these flags to the release.
                assert not collect_warnings(parser, mode, "--timeout=1s", "--stable=1s"), prog
                continue
            for name in flags.keys() & {"--timeout", "--stable", "--delay"}:
                assert f"{name} has no effect" in collect_warnings(parser, mode, f"{name}=1s"), prog


@cache
def list_read_attributes() -> frozenset[str]:
    """Return the attributes that any code reads from parsed arguments."""
    root = Path(swarmbus.__file__).parent
    files = (*root.glob("**/cli/**/*.py"), *(root / "spec/flags").glob("*.py"), root / "raft/tool.py")
    return frozenset(re.findall(r"\b(?:flags|parsed|values)\.(\w+)", "\n".join(each.read_text() for each in files)))


ALWAYS_IN_EFFECT = {"--pretty", "--no-task-ids"}
"""Docker's flags that request what swarmctl does anyway."""
READ_BY_NAME = ("swarmctl service create", "swarmctl service update", "swarmctl cluster update", "swarmctl quota set")
"""Commands that read their flags from tables. The tests below check the effect of each of their flags."""


def test_every_declared_flag_is_used_by_some_code() -> None:
    for prog in PARSERS.keys() - READ_BY_NAME:
        flags = {name: each.dest for name, each in list_flags(PARSERS[prog]).items() if name not in ALWAYS_IN_EFFECT}
        read = {*list_read_attributes(), *(f"set_{name}" for name in NodeSettings.__struct_fields__)}
        read |= {dest for dest in flags.values() if prog == "swarmctl volume save" and dest.startswith("keep_")}
        assert [name for name, dest in flags.items() if dest not in read] == [], prog


# -- service create and service update

KNOWN = ObjectIdsByName(secrets={"a": "s1"}, configs={"a": "c1"}, networks={"a": "n1"})
SAMPLES = (
    "7", "7%", "cpu=7", "0.5", "7m", "a=7", "a", "true", "/a", "10.0.0.7", "a:10.0.0.7", "node.role==worker",
    "nofile=7",
    "spread=node.labels.a", "type=tmpfs,target=/a", "no-new-privileges", "none", "rollback", "continue",
    "start-first", "pack", "dnsrr", "global", "oci", "allow", "@daily", "Europe/Berlin", "sandbox", "network=none",
    "SIGINT",
)  # fmt: skip  # several items per line
NOT_IN_SPEC = {
    "--socket",
    "--no-resolve",
    "--detach",
    "--quiet",
    "--timeout",
    "--stable",
    "--json",
    "--rollback",
    "--drop-settings",
}
NOT_IN_SPEC |= {"--resolve-image", "--no-resolve-image", "--with-registry-auth", "--env-file", "--no-trunc"}
NATIVE = "--driver=process"
AUTOSCALED = ("--replicas=1..1",)
JOB = ("--mode=replicated-job", "--schedule=@hourly")


def parse_service_flags(verb: str, *arguments: str) -> argparse.Namespace:
    flags = PARSERS[f"swarmctl service {verb}"].parse_args(["web", *arguments] if verb == "update" else arguments)
    flags.words, flags.dashed = [], None
    return flags


def create_spec(*arguments: str) -> ServiceSpec:
    is_native = NATIVE in arguments
    flags = parse_service_flags("create", "--name=web", *(() if is_native else ("--image=web",)), *arguments)
    flags.dashed = ["true"] if is_native else None
    return build_spec_from_create_flags(flags, KNOWN)


def update_spec(old: ServiceSpec, *arguments: str) -> tuple[ServiceSpec, str]:
    flags = parse_service_flags("update", *arguments)
    new = apply_update_flags(old, flags, KNOWN)
    return new, "\n".join((*flags.warnings, *find_ignored_flags(old, new, flags, KNOWN)))


def find_effective_argument(verb: str, name: str, base: tuple[str, ...] = ()) -> str:
    """Return the flag with a value that is valid and changes the spec."""
    old = create_spec(*base)
    takes_value = list_flags(PARSERS[f"swarmctl service {verb}"])[name].nargs != 0
    for argument in [f"{name}={value}" for value in SAMPLES] if takes_value else [name]:
        with suppress(InvalidArgument):
            if old != (create_spec(*base, argument) if verb == "create" else update_spec(old, argument)[0]):
                return argument
    raise AssertionError(f"{name} never changes the spec; if its values have a new form, add one to SAMPLES")


@pytest.mark.parametrize("verb", ["create", "update"])
def test_every_service_flag_changes_spec_and_causes_no_spurious_warning(verb: str) -> None:
    for name in list_flags(PARSERS[f"swarmctl service {verb}"]).keys() - NOT_IN_SPEC:
        if not name.endswith("-rm"):
            base = (
                JOB
                if name.startswith(("--schedule", "--max-concurrent"))
                else (NATIVE,)
                if name == "--isolation"
                else AUTOSCALED
                if name in {"--target", "--scale-down-delay"}
                else ()
            )
            argument = find_effective_argument(verb, name, base)
            assert verb == "create" or "overridden" not in update_spec(create_spec(*base), argument)[1]


@pytest.mark.parametrize(
    "name", [each for each in list_flags(PARSERS["swarmctl service update"]) if each.endswith("-rm")]
)
def test_service_update_rm_flag_warns_only_when_item_to_remove_does_not_exist(name: str) -> None:
    added = find_effective_argument("update", name.removesuffix("-rm") + "-add")
    full, value = update_spec(create_spec(), added)[0], added.partition("=")[2]
    keys = (value, value.partition("=")[0], value.rpartition("=")[2])
    key = next(each for each in keys if each and update_spec(full, f"{name}={each}")[0] != full)
    assert update_spec(full, f"{name}={key}") == (create_spec(), "")
    assert update_spec(create_spec(), f"{name}={key}")[1] == f"{name} has no effect: {key!r} was not found"


def test_empty_value_clears_each_clearable_service_setting() -> None:
    for name in PARSERS["swarmctl service update"].clearable:
        full = update_spec(create_spec(*JOB), find_effective_argument("update", name, JOB))[0]
        cleared, warnings = update_spec(full, f"{name}=")
        assert (cleared != full, warnings) == (True, ""), name


@pytest.mark.parametrize(
    ("arguments", "warning"),
    [
        ("--env-add=A=secret --env-rm=A", "--env-add A is overridden"),
        ("--label-add=a=1 --label-rm=a", "--label-add a is overridden"),
        ("--cap-add=NET_ADMIN --cap-drop=net_admin", "is overridden"),
        (
            "--security-opt=no-new-privileges --no-new-privileges=false",
            "--security-opt no-new-privileges is overridden",
        ),
        ("--env-add=NOT_SET_HERE", "'NOT_SET_HERE' has no value"),
        ("--mount-add=type=tmpfs,target=/a,target=/b", "sets 'target' more than once"),
        ("--publish-rm=9090:80", "so it removes 8080:80"),
        ("--restart-condition=none --restart-delay=1s", "--restart-delay has no effect with"),
        ("--restart-window=1m", "without --restart-max-attempts"),
        ("--env-add=A=1 --replicas=1 --publish-add=8080:80 --secret-rm=a --secret-add=a --detach --quiet", ""),
    ],
)
def test_service_update_warns_about_ineffective_combination(arguments: str, warning: str) -> None:
    old = create_spec("--env=A=1", "--publish=8080:80", "--publish=81:81", "--secret=a")
    warnings = update_spec(old, *arguments.split())[1]
    assert warning in warnings if warning else not warnings, warnings
    assert "=secret" not in warnings


@pytest.mark.parametrize(("value", "target"), [("8111", "80"), ("8111:81", "80"), ("5353", "53/udp")])
def test_publish_rm_rejects_published_port_and_names_its_target(value: str, target: str) -> None:
    old = create_spec("--publish=8111:80", "--publish=5353:53/udp")
    with pytest.raises(InvalidArgument) as raised:
        update_spec(old, f"--publish-rm={value}")
    assert [each.hint for each in raised.value.details.problems] == [f"use --publish-rm {target}"]
    assert len(update_spec(old, f"--publish-rm={target}")[0].endpoint.ports) == 1


def test_env_add_changes_only_last_of_duplicate_entries_for_variable() -> None:
    old = create_spec()
    old = replace(old, task=replace(old.task, container=replace(old.task.container, env=("A=file", "B=1", "A=mine"))))
    assert update_spec(old, "--env-add=A=new")[0].task.container.env == ("A=file", "B=1", "A=new")


def test_service_update_help_omits_defaults_that_apply_only_to_service_create() -> None:
    flags = list_flags(PARSERS["swarmctl service update"])
    settings = (each for name, each in flags.items() if name not in NOT_IN_SPEC and not is_repeatable(each))
    assert [each.help for each in settings if "(default" in each.help] == []
    assert "(0: no limit)" in flags["--limit-pids"].help
    assert "(default 1)" in list_flags(PARSERS["swarmctl service create"])["--replicas"].help


# -- commands against a cluster


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServedSocket]:
    """A cluster with one object of most types, each named ``one``."""
    directory = tmp_path_factory.mktemp("flags")
    (directory / "data").write_text("data")
    served = ServedSocket(directory / "control.sock")
    try:
        for command in (
            "service create --name one --no-resolve-image --stable 0s web",
            f"secret create one {directory}/data",
            f"config create one {directory}/data",
            "network create one",
            "extension create one",
            "resource create --kind one one",
        ):
            assert main(["-s", served.path, *command.split()]) == 0
        yield served
    finally:
        served.close()


def run(served: ServedSocket, capsys: Capture, prog: str, *arguments: str) -> tuple[int, str, str]:
    """Run a command on the object ``one``, and return its exit code, its output without times, and its errors."""
    name = next(iter(served.server.state.nodes)) if " node " in prog else "one"
    has_object = any(each.required and each.nargs != "*" for each in PARSERS[prog]._get_positional_actions())
    capsys.readouterr()
    code = main(["-s", served.path, *prog.split()[1:], *([name] if has_object else []), *arguments])
    out, err = capsys.readouterr()
    return code, re.sub(r"\s+", " ", re.sub(r"(just now|\S+ \w+ ago)", "", out)), err


@pytest.mark.parametrize("prog", [each for each, parser in PARSERS.items() if "--label-rm" in list_flags(parser)])
def test_removing_missing_label_warns_and_succeeds(served: ServedSocket, capsys: Capture, prog: str) -> None:
    detach = ["--detach"] if "--detach" in list_flags(PARSERS[prog]) else []
    assert run(served, capsys, prog, "--label-add=a=1", *detach)[::2] == (0, "")
    code, _, err = run(served, capsys, prog, "--label-rm=a", "--label-rm=b", *detach)
    assert (code, err) == (0, "warning: --label-rm has no effect: 'b' was not found\n")


def test_every_flag_ending_in_rm_is_covered_by_these_tests() -> None:
    found = {(prog, name) for prog, parser in PARSERS.items() for name in list_flags(parser) if name.endswith("-rm")}
    untested = {each for each in found if each[0] != "swarmctl service update" and each[1] != "--label-rm"}
    rejecting = {("swarmctl volume backup", "--secret-rm"), ("swarmctl db update", "--role-rm")}
    assert untested == rejecting, "these flags reject a missing name"


SAMPLE_OBJECTS = ("cluster", "node", "service", "secret", "config", "network", "extension", "resource")
FULFILLED = {"--no-trunc", "--no-resolve"}
"""Flags that only turn formatting off. JSON and lists of IDs already are as these flags request."""


@pytest.mark.parametrize(
    "prog", [each for each in PARSERS if re.fullmatch(rf"swarmctl ({'|'.join(SAMPLE_OBJECTS)}) (ls|ps|inspect)", each)]
)
def test_no_flag_is_silently_ignored_when_combined_with_another_flag(
    served: ServedSocket, capsys: Capture, prog: str
) -> None:
    flags = list_flags(PARSERS[prog])
    arguments = [name for name, each in flags.items() if each.nargs == 0 and name not in FULFILLED]
    arguments += ["--format=x{{.ID}}"] if "--format" in flags else []
    plain = run(served, capsys, prog)
    alone = {each: run(served, capsys, prog, each) for each in arguments}
    assert [each for each in (plain, *alone.values()) if each[0] or "warning" in each[2]] == []
    for pair in combinations([each for each in arguments if alone[each] != plain], 2):
        assert run(served, capsys, prog, *pair) not in [alone[each] for each in pair], pair


def test_rollback_warns_that_other_flag_is_ignored_even_when_it_matches_current_spec(
    served: ServedSocket, capsys: Capture
) -> None:
    run(served, capsys, "swarmctl service update", "--detach", "--replicas=2")
    code, _, err = run(served, capsys, "swarmctl service update", "--detach", "--rollback", "--replicas=2")
    assert (code, err) == (0, "warning: --replicas has no effect with --rollback\n")


def test_every_cluster_update_and_quota_set_flag_maps_to_setting() -> None:
    tables = {each.flag for each in SETTINGS} | {f"--{name}" for name in RESOURCES.values()}
    for prog in "swarmctl cluster update", "swarmctl quota set":
        flags = list_flags(PARSERS[prog]).items()
        assert [name for name, each in flags if each.dest not in list_read_attributes() and name not in tables] == []


# -- supervisor


def test_supervisor_warns_about_repeated_flag(tmp_path: Path, capsys: Capture) -> None:
    run_supervisor(["status", "-d", str(tmp_path / "a"), "--state-dir", str(tmp_path / "b")])
    assert "warning: --state-dir takes one value" in capsys.readouterr().err


def test_supervisor_up_warns_about_flags_that_do_not_apply_to_node(tmp_path: Path) -> None:
    def list_ignored(**settings: object) -> set[str]:
        flags = list_flags(PARSERS["supervisor up"])
        return {each.split()[0] for each in find_ignored_settings(NodeSettings(state_dir=tmp_path, **settings), flags)}

    assert list_ignored() >= {"--unlock-key-file", "--http-tls-dir", "--log-files"}
    assert list_ignored(log_file="log", listen_http=("127.0.0.1:1",)).isdisjoint(
        {"--log-files", "--http-tls-dir", "--autolock"}
    )
    assert "--autolock" in list_ignored(join_addr=("127.0.0.1:1",))
    (tmp_path / "certificates").mkdir()
    (tmp_path / "certificates/swarm-node.crt").touch()
    assert list_ignored() >= {"--autolock", "--availability", "--default-addr-pool"}
    assert list_ignored().isdisjoint({"--unlock-key-file", "--force-new-cluster"})
