"""Patterns from users match without backtracking, and server code compiles no pattern from variable text.

The long inputs take minutes to years with a backtracking implementation.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import swarmbus
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.ids import ConfigId
from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.parsing import pair
from swarmbus.kit.model.security.certificates import find_certificate_problem
from swarmbus.kit.model.specs import Annotations, ConfigSpec, ContainerSpec, Mount, TaskSpec
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.local_volumes import VolumeKey, can_mount_volume
from swarmbus.kit.model.syntax.value_parsing import parse_duration_s
from swarmbus.kit.model.syntax.wildcards import (
    NameSet,
    extract_slot_number,
    matches_literal_parts,
    matches_wildcards,
)
from swarmbus.kit.model.validation.validate import validate_config_spec, validate_label_update
from swarmbus.kit.model.workloads.stack_expiry import (
    VOLUMES,
    VOLUMES_MAX,
    StackEnd,
    expiry_record_name,
    parse_expiry_record,
)

SERVER_PACKAGES = (
    "agent",
    "ca",
    "client",
    "dispatcher",
    "features/*/core",
    "features/*/spec",
    "gateway",
    "kit",
    "overlay",
    "raft",
    "spec",
    "features/applications/detection",
    "supervisor",
    "web",
)


@given(st.text("ab*?", max_size=8), st.text("ab", max_size=8))
def test_wildcards_match_like_fnmatch(pattern: str, name: str) -> None:
    assert matches_wildcards(pattern, name) == fnmatchcase(name, pattern)
    literal = pattern.replace("?", "a")
    assert matches_literal_parts(literal.split("*"), name) == fnmatchcase(name, literal)


@given(st.sets(st.text("a.-", min_size=1, max_size=3), min_size=1), st.text("a.- ", max_size=12))
def test_replacing_names_in_text_matches_longest_whole_word(words: set[str], text: str) -> None:
    alternatives = "|".join(map(re.escape, sorted(words, key=len, reverse=True)))
    expected = re.sub(rf"(?<![\w.-])(?:{alternatives})(?![\w-])", r"<\g<0>>", text)
    assert NameSet(words).replace(text, "<{}>".format) == expected


@pytest.mark.parametrize(
    ("pattern", "name", "slot"),
    [
        ("data-*", "data-12", 12),
        ("v1*2", "v1342", 34),
        ("*-data-*", "12-data-12", 12),
        ("*-data-*", "1-data-2", None),
        ("data-*", "data-", None),
        ("data-*", "data-x", None),
        ("data-*", "data-²", None),
        ("data", "data", None),
    ],
)
def test_slot_pattern_matches_only_when_all_placeholders_have_same_number(
    pattern: str, name: str, slot: int | None
) -> None:
    assert extract_slot_number(pattern, "*", name) == slot


def test_volume_pattern_with_many_wildcards_is_matched_without_backtracking() -> None:
    end = StackEnd(stack="site", at=0.0, volumes=(f"node/site_{'*' * 12}x",))
    assert not end.includes_volume(VolumeKey(engine="", name=f"site_{'1' * 60}"))
    assert end.includes_volume(VolumeKey(engine="", name=f"site_{'1' * 60}x"))


def test_templated_volume_name_matching_does_not_backtrack_on_many_placeholders() -> None:
    mount = Mount(type=MountType.VOLUME, source="{{.Task.Slot}}1" * 20 + "x", target="/data")
    task = TaskSpec(driver="fake", container=ContainerSpec(mounts=(mount,)))
    assert not can_mount_volume(task, VolumeKey(engine="", name="1" * 100))
    assert can_mount_volume(task, VolumeKey(engine="", name="1" * 100 + "x"))


@pytest.mark.parametrize(
    ("volumes", "expected_count"), [(("node/site_a",) * 5000, VOLUMES_MAX), (("node/site_" + "*" * 300,), 0)]
)
def test_label_that_lists_volumes_of_expiring_stack_is_size_limited(
    volumes: tuple[str, ...], expected_count: int
) -> None:
    labels = StackEnd(stack="site", at=0.0, volumes=volumes).labels
    spec = ConfigSpec(annotations=Annotations(name=expiry_record_name("site"), labels=labels), data=b"x")
    for problems in (validate_config_spec(spec), validate_label_update(labels)):
        assert [each.path for each in problems] == [f"annotations.labels.{VOLUMES}"]
    stored = parse_expiry_record(Config(id=ConfigId("c"), spec=spec))
    assert stored is not None
    assert len(stored.volumes) == expected_count


def test_pem_validation_takes_linear_time_on_unclosed_blocks() -> None:
    assert find_certificate_problem(b"-----BEGIN A-----\n" * 28_000) == "it contains no certificate"


def test_duration_and_key_value_parsing_take_linear_time() -> None:
    with pytest.raises(InvalidArgument, match="is not a duration"):
        parse_duration_s("1" * 200_000 + "x", "delay")
    assert pair("a" + " " * 500_000 + "b", "label")[1] == ""


SAFE_VARIABLE_PATTERNS = {
    "gateway/core/http/policy.py": "inserts only letters, digits, and a fixed character class",
    "kit/model/syntax/image_names.py": "inserts a constant",
    "kit/model/syntax/lazy_pattern.py": "compiles its callers' patterns, and this test checks those calls",
    "kit/model/security/credential_text.py": "iterates over a table of constant patterns",
    "kit/model/previous_release/status_parsing.py": "compiles a table of constant formats",
    "kit/runtime/line_pattern.py": "compiles a user's pattern only in the client, to validate it",
    "kit/runtime/line_pattern_worker.py": "runs in a child process with a CPU time limit",
    "features/applications/core/log_errors.py": "inserts an escaped name or port between fixed classes",
    "features/applications/detection/manifests/render_variables.py": "inserts an escaped path, only in the client",
    "features/applications/detection/manifests/render_yaml.py": "inserts a directory name that a pattern has matched, only in the client",
    "features/applications/detection/manifests/site_address.py": "inserts escaped host names, only in the client",
    "features/applications/detection/needs/detection.py": "iterates over a table of constant patterns",
    "features/applications/detection/node.py": "inserts constants",
    "kit/runtime/conda_package.py": "inserts an escaped path, only in the installer and in builds",
    "supervisor/log_file.py": "inserts an escaped file name",
}
"""The files that build a regular expression at run time, and the reason that a user can't make it slow."""


def variable_patterns(source: str) -> Iterator[int]:
    """Yield the lines that import fnmatch, or on which a function passes a variable pattern to ``re``."""
    for scope in ast.walk(ast.parse(source)):
        if isinstance(scope, ast.Import | ast.ImportFrom) and "fnmatch" in ast.unparse(scope):
            yield scope.lineno
        for node in ast.walk(scope) if isinstance(scope, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) else ():
            match node:
                case ast.Call(
                    func=ast.Attribute(value=ast.Name(id="re")) | ast.Name(id="compile_lazily"), args=[pattern, *_]
                ):
                    if not isinstance(pattern, ast.Constant):
                        yield node.lineno


def test_server_code_never_compiles_regular_expressions_from_user_input() -> None:
    assert list(variable_patterns("def f(text):\n    re.match(text, 'a')\n    re.match('a', text)")) == [2]
    root = Path(swarmbus.__file__).parent
    sources = {path: path.read_text() for package in SERVER_PACKAGES for path in root.glob(f"{package}/**/*.py")}
    signs = ("import re\n", "fnmatch", "compile_lazily")
    candidates = {path: text for path, text in sources.items() if any(each in text for each in signs)}
    for path in SAFE_VARIABLE_PATTERNS:
        assert list(variable_patterns(candidates.pop(root / path))), f"{path} no longer needs an exemption"
    assert candidates
    assert [f"{path}:{line}" for path, text in candidates.items() for line in variable_patterns(text)] == []
