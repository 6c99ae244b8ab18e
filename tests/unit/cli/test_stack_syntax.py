"""Tests for stack file syntax: encodings, merge keys, multiple files, YAML quirks, and env files."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import ServiceSpec
from swarmbus.kit.runtime.text_files import decode_text
from swarmbus.spec.error_collector import ErrorCollector
from swarmbus.spec.stack.file import parse_stack_files, render_merged_stack_file
from swarmbus.spec.stack.local_files import LOCAL_FILES
from swarmbus.spec.stack.variables import read_env_file
from tests.support.inputs.compose_keys import TOP


def web(*contents: str) -> ServiceSpec:
    """Return the ``web`` service of the merged files."""
    files = [(f"{number}.yaml", content) for number, content in enumerate(contents)]
    return next(
        spec
        for spec in parse_stack_files(files, "s", {"HERE": "here"}, profiles="*", reader=LOCAL_FILES).services
        if spec.annotations.name == "s_web"
    )


def first_error(content: str) -> str:
    with pytest.raises(InvalidArgument) as caught:
        parse_stack_files([("stack.yaml", content)], "s", {}, reader=LOCAL_FILES)
    return str(caught.value.problems[0])


# -- one file


def test_mapping_keys_override_merged_keys() -> None:
    anchors = "x-a: &a {image: a, tty: true, user: a}\nx-b: &b {image: b, user: b, init: true}\n"
    container = web(f"{anchors}services:\n  web:\n    image: own\n    <<: [*a, *b]\n").task.container
    assert (container.image, container.user, container.tty, container.init) == ("own", "a", True, True)


def test_merge_keys_can_be_nested() -> None:
    anchors = "x-a: &a {image: a, tty: true}\nx-b: &b {<<: *a, image: b}\n"
    container = web(f"{anchors}services: {{web: {{<<: *b, user: c}}}}").task.container
    assert (container.image, container.user, container.tty) == ("b", "c", True)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            "services:\n  web:\n    image: a\n    image: b\n",
            "stack.yaml:4: is not valid YAML: duplicate key 'image'",
        ),
        (
            "services:\n\tweb: {}\n",
            "stack.yaml:2: is not valid YAML: found character .*that cannot start any token; indent with spaces",
        ),
        (
            "services:\n  web:\n    image:\xa0a\n    tty: true\n",
            "stack.yaml:4: is not valid YAML: mapping values are not allowed .*; the line has a non-breaking space",
        ),
        (
            "x: 1\nservices: &a {web: *a}\n",
            "stack.yaml:2: is not valid YAML: an alias refers to a node that contains the alias",
        ),
        ("services:\n  ? [a]\n  : b\n", "stack.yaml:2: is not valid YAML: a mapping key must be a scalar"),
        ("services:\n  web:\n    <<: image\n", "stack.yaml:3: is not valid YAML: the merge key << requires a mapping"),
        ("```yaml\nservices: {}\n```\n", "stack.yaml:1: is not valid YAML: .*; remove the Markdown code fences"),
        ("services: {a: 'ä\x01'}\n", "stack.yaml:1: is not valid YAML: it contains the character '.x01'"),
        ("services:\n  web: 'open\n\n\n", "stack.yaml:2: is not valid YAML: found unexpected end of stream"),
    ],
)
def test_invalid_yaml_is_reported_with_line(content: str, message: str) -> None:
    assert re.match(message, first_error(content))


def test_alias_expansion_bomb_is_rejected_quickly() -> None:
    lines = ["x-0: &x0 [a]"] + [f"x-{n}: &x{n} [{', '.join([f'*x{n - 1}'] * 9)}]" for n in range(1, 40)]
    with pytest.raises(InvalidArgument, match=r"a\.yaml:7: is not valid YAML: nested aliases expand to more than"):
        render_merged_stack_file([("a.yaml", "\n".join(lines))], {})


def test_merged_file_is_readable_and_round_trips() -> None:
    content = """
x-base: &base {image: x, environment: &env {A: "1"}, restart: always}
services:
  a: {<<: *base}
  b: {<<: *base, environment: {<<: *env, B: ä 👍}}
"""
    for interpolates in (True, False):
        merged = render_merged_stack_file([("a.yaml", content)], {}, interpolates=interpolates)
        assert not re.search(r"[&*]\w|<<", merged)
        assert merged.count("\n    restart: always\n") == 2
        assert "ä 👍" in merged
        assert parse_stack_files([("b.yaml", merged)], "s", {}, reader=LOCAL_FILES) == parse_stack_files(
            [("a.yaml", content)], "s", {}, reader=LOCAL_FILES
        )


def test_empty_entrypoint_clears_image_entrypoint() -> None:
    assert web("services: {web: {image: x, entrypoint: [], command: run}}").task.container.command == ("",)
    assert web("services: {web: {image: x, entrypoint: }}").task.container.command == ()


@pytest.mark.parametrize(("written", "mode"), [("0440", 0o440), ("0o440", 0o440), ("'440'", 0o440), ("288", 0o440)])
def test_file_mode_is_parsed_as_octal_unless_it_is_decimal_value_generated_by_tools(written: str, mode: int) -> None:
    top = "secrets: {pw: {external: true}}\n"
    spec = web(f"{top}services: {{web: {{image: x, secrets: [{{source: pw, mode: {written}}}]}}}}")
    assert spec.task.container.secrets[0].target.mode == mode


def test_ambiguous_mode_is_rejected() -> None:
    message = first_error("services: {web: {image: x, volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 256}}]}}")
    assert "is a decimal number in YAML (got 256); use 0256, or 0400 if" in message


# -- several files


@pytest.mark.parametrize(
    ("base", "over", "both"),
    [
        ("extra_hosts: ['a:1.1.1.1']", "extra_hosts: ['b=::1']", "extra_hosts: ['a:1.1.1.1', 'b:::1']"),
        ("extra_hosts: ['a:1.1.1.1']", "extra_hosts: {a: [2.2.2.2]}", "extra_hosts: ['a:1.1.1.1', 'a:2.2.2.2']"),
        ("logging: {options: {x: 1}}", "logging: {driver: b}", "logging: {driver: b, options: {x: 1}}"),
        ("deploy: {replicas: 3}", "deploy: # replicas: 5", "deploy: {replicas: 3}"),
        ("ports: [80]", "ports: ", "ports: [80]"),
        ("tty: true", "tty: ", "tty: true"),
        ("environment: {A: 1, HERE: 1}", "environment: {A: , HERE: }", "environment: {A: 1, HERE: here}"),
        ("environment: {A: 1, HERE: 1}", "environment: [A, HERE]", "environment: {A: 1, HERE: here}"),
        ("labels: {A: 1}", "labels: {A: }", "labels: {A: ''}"),
        ("networks: [back]", "networks: {named: {aliases: [a]}}", "networks: {back: , named: {aliases: [a]}}"),
        ("dns: 1.1.1.1", "dns: [2.2.2.2]", "dns: [1.1.1.1, 2.2.2.2]"),
        ("tmpfs: /a", "tmpfs: /b", "tmpfs: [/a, /b]"),
        ("secrets: [pw]", "secrets: [{source: pw, mode: 0400}]", "secrets: [{source: pw, mode: 0400}]"),
        ("configs: [site, named]", "configs: [site]", "configs: [site, named]"),
        ("logging: {driver: a, options: {x: 1}}", "logging: {driver: b}", "logging: {driver: b}"),
        (
            "logging: {driver: a, options: {x: 1}}",
            "logging: {options: {y: 2}}",
            "logging: {driver: a, options: {x: 1, y: 2}}",
        ),
        ("environment: {A: 1}", "environment: {A: !reset null}", ""),
        ("cap_add: [KILL]", "cap_add: !reset []", ""),
    ],
)
def test_two_merged_files_equal_one_combined_file(base: str, over: str, both: str) -> None:
    first = f"services:\n  web:\n    image: x\n    {base}{TOP}"
    assert web(first, f"services:\n  web:\n    {over}\n") == web(f"services:\n  web:\n    image: x\n    {both}{TOP}")


def test_reset_tag_unsets_key_even_in_single_stack_file() -> None:
    assert web("services: {web: {image: x, tty: !reset true}}") == web("services: {web: {image: x}}")


# -- encodings


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_text_is_decoded_for_common_encodings_and_line_endings(encoding: str, ending: str) -> None:
    text = f"Grüße{ending}A=1{ending}"
    assert decode_text(text.encode(encoding)) == "Grüße\nA=1\n"


def test_unsupported_encoding_is_rejected_with_location(tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes("# one\nimage: Größe\n".encode("latin-1"))
    file = tmp_path / "stack.yaml"
    for key in ("env_file: old", "label_file: old", "extends: {file: old, service: a}"):
        with pytest.raises(InvalidArgument, match=r"is neither UTF-8 nor UTF-16: .*old:2") as caught:
            parse_stack_files([(str(file), f"services:\n  a: {{image: x, {key}}}")], "s", {}, reader=LOCAL_FILES)
        assert caught.value.problems[0].path.startswith(f"{file}:2: services.a.")


# -- variables


def variables(folder: Path, content: str) -> tuple[dict[str, str], list[str]]:
    file = folder / "some.env"
    file.write_bytes(content.encode("utf-8-sig"))
    reading = ErrorCollector()
    found = read_env_file(LOCAL_FILES, file, "--env-file", {"HERE": "here"}, reading, unset=None)
    return found, [str(problem).removeprefix(f"{folder}/") for problem in reading.problems]


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=1", "1"),
        ("  export A = two words  # and a comment", "two words"),
        ("A=1# no comment", "1# no comment"),
        ("A=", ""),
        ("A= # nothing", ""),
        ("A=#fff", "#fff"),
        ("A=b=c", "b=c"),
        ("A='$HERE # \\n it\\'s' # comment", "$HERE # \\n it's"),
        ('A="$HERE\\t\\"\\$5\\"\\\\"', 'here\t"$5"\\'),
        ("A=${HERE}/${NOT:-b}", "here/b"),
        ("B=2\nA=$B", "2"),
        ("A='two\nlines'", "two\nlines"),
        ("A: 1", "1"),
        ("A: Foo=bar # remark", "Foo=bar"),
        ("A : 'quoted'", "quoted"),
        ("A:1", "1"),
        ('A="#1"#remark', "#1"),
        ("A='#1'#remark", "#1"),
        ('A=${NOT:-{"a":{"b":1}}}', '{"a":{"b":1}}'),
    ],
)
def test_env_file_uses_shell_syntax(line: str, value: str, tmp_path: Path) -> None:
    found, problems = variables(tmp_path, f"{line}\nLAST=x")
    assert (found["A"], found["LAST"], problems) == (value, "x", [])


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        (r"CORP\user", r"CORP\user"),
        (r"^\d+\.\w", r"^\d+\.\w"),
        (r"C:\Data\x", r"C:\Data\x"),
        (r"C:\\new", r"C:\new"),
        (r"\a\b\f\n\r\t\v", "\a\b\f\n\r\t\v"),
        (r"\0101\0012", "A\n"),
        (r"\012 \0777 \101", r"\012 \0777 \101"),
        (r"\x41 \u0041 \U00000041 \c \ ", r"\x41 \u0041 \U00000041 \c \ "),
        (r"\"x\"", '"x"'),
        (r"\$HERE \${HERE} \\$HERE", r"$HERE ${HERE} \here"),
        ("one\\\ntwo", "one\\\ntwo"),
    ],
)
def test_backslash_in_double_quotes_is_removed_only_for_escapes(written: str, meant: str, tmp_path: Path) -> None:
    assert variables(tmp_path, f'A="{written}"') == ({"A": meant}, [])
    if "\n" not in written:
        assert variables(tmp_path, f"A='{written}'") == ({"A": written}, []), (
            "single quotes must preserve every character"
        )


def test_raw_env_file_is_read_verbatim(tmp_path: Path) -> None:
    file = tmp_path / "raw.env"
    files = [("f", f"services: {{web: {{image: x, env_file: [{{path: {file}, format: raw}}]}}}}")]
    file.write_text("# comment\nA='x' # y \nHERE\nNOT\n")
    (found,) = parse_stack_files(files, "s", {"HERE": "here"}, reader=LOCAL_FILES).services
    assert found.task.container.env == ("A='x' # y ", "HERE=here")
    file.write_text("A=1\nexport B=1\n")
    with pytest.raises(InvalidArgument, match=r"raw\.env:2: "):
        parse_stack_files(files, "s", {}, reader=LOCAL_FILES)


def test_env_variable_name_can_contain_colon(tmp_path: Path) -> None:
    assert variables(tmp_path, "Logging:Level=debug") == ({"Logging:Level": "debug"}, [])


def test_variable_without_value_is_inherited_from_environment(tmp_path: Path) -> None:
    assert variables(tmp_path, "HERE\nNOT") == ({"HERE": "here"}, [])


@pytest.mark.parametrize("line", ["A='open", "A='x' y", "=x", "A b=c", "A=$NOT", "A=5${"])
def test_invalid_env_file_line_is_rejected_with_location(line: str, tmp_path: Path) -> None:
    _, (problem,) = variables(tmp_path, f"# comment\nB=1\n{line}\n")
    assert problem.startswith("some.env:3: ")
