"""Tests for ``--format`` templates."""

from __future__ import annotations

import pytest

from swarmbus.cli.formatting.template import FormatTemplate, heading_to_field_name, table
from swarmbus.cli.framework.parser import UsageError

COLUMNS = {"ID": "abc", "Name": "web", "CurrentState": "Running"}
OBJECT = {
    "id": "abcdef",
    "spec": {"annotations": {"name": "web"}, "mode": {"replicas": 3}, "read_only": False},
    "note": None,
    "labels": {"tier": "front", "a.b": "dotted"},
    "ports": [{"target": 80, "name": "http"}, {"target": 443, "name": ""}],
}


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("{{.Name}}: {{ .ID }}", "web: abc"),
        ("{{.currentstate}}", "Running"),
        ("{{.spec.mode.replicas}}", "3"),
        ("{{.spec.read_only}}{{.note}}", "false"),
        ("{{.spec.mode}}", '{"replicas": 3}'),
        ("{{.Spec.ReadOnly}} {{.Spec.Name}} {{.id}}", "false web abc"),
        ("{{json .Name}} {{upper .Name}} {{lower .ID}}", '"web" WEB abc'),
        ("{{json .spec}}", '{"annotations": {"name": "web"}, "mode": {"replicas": 3}, "read_only": false}'),
        (r"a\tb", "a\tb"),
    ],
)
def test_format_template_expands(written: str, expected: str) -> None:
    assert FormatTemplate(written).render(COLUMNS, OBJECT) == expected


def test_table_format_has_heading() -> None:
    read = FormatTemplate(r"table {{.ID}}\t{{.CurrentState}}")
    assert read.is_table
    lines = table([read.render_table_header(), read.render(COLUMNS, OBJECT)])
    assert lines == ["ID    CURRENT STATE", "abc   Running"]


@pytest.mark.parametrize("written", ["{{.Nam}}", "{{.spec.mod}}", "{{.spec.mode.replicas.x}}"])
def test_unknown_field_is_rejected(written: str) -> None:
    with pytest.raises(UsageError, match="unknown field"):
        FormatTemplate(written).render(COLUMNS, OBJECT)


def test_unknown_field_gets_suggestion() -> None:
    with pytest.raises(UsageError) as caught:
        FormatTemplate("{{.Nam}}").render(COLUMNS, OBJECT)
    assert caught.value.hint == "did you mean Name?"


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("{{.Name | upper}}", "WEB"),
        ("{{if .note}}a{{else if .spec.read_only}}b{{else}}c{{end}}", "c"),
        ("{{if and .note .note.text}}a{{else}}b{{end}}", "b"),
        ("{{range .ports}}{{.target}}{{if .name}}/{{.name}}{{end}} {{end}}", "80/http 443 "),
        ("{{range $i, $port := .ports}}{{$i}}:{{$port.Target}} of {{$.Name}};{{end}}", "0:80 of web;1:443 of web;"),
        ("{{range $key, $value := .labels}}{{$key}}={{$value}},{{end}}", "a.b=dotted,tier=front,"),
        ("{{range .note}}x{{else}}none{{end}}{{with .spec.mode}}{{.replicas}}{{end}}", "none3"),
        ("{{$x := 1}}{{if true}}{{$x := 2}}{{$x}}{{end}}{{$x}}{{range .ports}}{{$x = .target}}{{end}}{{$x}}", "21443"),
        ('{{index .labels "a.b"}} {{(index .ports 1).target}} {{len .ports}} {{.Label "tier"}}', "dotted 443 2 front"),
        (
            '{{printf "%-5s|%q|%d%%" .Name .Name 7}} {{join (split "a,b" ",") "-"}} {{title "a b"}}',
            'web  |"web"|7% a-b A B',
        ),
        ('{{pad "x" 1 2}}|{{truncate .ID 2}}|{{slice .ID 1 3}}|{{print "a" "b" 1 2}}', " x  |ab|bc|ab1 2"),
        (r'{{if gt .spec.mode.replicas 2}}many{{end}}\n{{println "x"}}', "many\nx\n"),
        ("a {{- /* nothing */ -}} b", "ab"),
    ],
)
def test_go_templates_behave_as_in_docker(written: str, expected: str) -> None:
    assert FormatTemplate(written).render(COLUMNS, OBJECT) == expected


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("{{}}", "cannot read {{}}"),
        ("{{.ID}} {{.Name", "a template action is not closed with }}, in {{.Name"),
        ("{{range .ports}}x", "a range block in the template has no matching end, in {{range .ports}}"),
        (r"{{.ID}}\n {{.spec.mod}}", "unknown field spec.mod, in {{.spec.mod}}"),
        ("{{.ID}} {{nonsense .Name}}", "there is no function nonsense, in {{nonsense .Name}}"),
        ("{{$x}}", "the template has no variable $x, in {{$x}}"),
        ("{{range .Name}}{{end}}", "the template action range supports only lists and maps, in {{range .Name}}"),
        ("{{index .ports 2}}", "there is no item 2: the list has 2, in {{index .ports 2}}"),
        ('{{split 1 ","}}', 'invalid arguments for the template function split, in {{split 1 ","}}'),
    ],
)
def test_template_error_includes_position(written: str, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        FormatTemplate(written).render(COLUMNS, OBJECT)
    assert caught.value.message == f"--format: {message}"


def test_table_column_with_if_or_range_block_is_headed_by_its_first_field() -> None:
    read = FormatTemplate(
        r"table {{.ID}}\t{{if .note}}{{.spec.ReadOnly}}{{else}}-{{end}}\t{{range .ports}}{{upper .name}}{{end}}"
    )
    assert read.render_table_header() == "ID\tREAD ONLY\tNAME"


def test_table_headings_convert_to_template_field_names() -> None:
    assert [heading_to_field_name(heading) for heading in ("ID", "CURRENT STATE")] == ["ID", "CurrentState"]
