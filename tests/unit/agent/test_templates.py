"""Tests for templates in specs: expansion, errors, and port numbers."""

from __future__ import annotations

import contextlib
import dataclasses

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmbus.agent.core.ports import find_port_placeholders, substitute_ports_in_spec
from swarmbus.agent.core.task_bundle import NodeFacts, build_bundle
from swarmbus.agent.core.templates import (
    FileTemplateScope,
    SpecTemplateScope,
    TemplateError,
    expand_spec_templates,
    render,
    render_secret_or_config,
)
from swarmbus.kit.model.specs import ContainerSpec, EndpointSpec, Mount, Platform, PortConfig
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.states import MountType, PublishMode
from swarmbus.kit.model.syntax.hostname import min_hostname_length
from tests.support.fakes.scripted_dispatcher import NODE, make_spec, make_task, task_id

SCOPE = SpecTemplateScope(
    task_id="t1",
    task_name="web.3.t1",
    task_slot="3",
    service_id="s1",
    service_name="web",
    service_labels={"tier": "front", "a.b": "dotted"},
    node_id="n1",
    node_hostname="host-1",
    node_platform=Platform(architecture="x86_64", os="linux"),
    port_names=frozenset({"api"}),
    volumes={"data": "/srv/volumes/shop_data-3", "cache": "/cache"},
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("a}}b{c", "a}}b{c"),
        ("{{.Task.ID}}", "t1"),
        ("x={{ .Task.Slot }};", "x=3;"),
        ("{{.Task.Name}}/{{.Service.ID}}/{{.Service.Name}}", "web.3.t1/s1/web"),
        (
            "{{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.Architecture}}-{{.Node.Platform.OS}}",
            "n1 host-1 x86_64-linux",
        ),
        ('{{index .Service.Labels "tier"}}', "front"),
        ('{{index .Service.Labels "a.b"}}', "dotted"),
        ('{{index .Service.Labels "missing"}}', ""),
        ("{{.Service.Labels.tier}}", "front"),
        ("{{.Service.Labels.missing}}", ""),
        ('{{"{{"}}', "{{"),
        ("{{`}}`}}", "}}"),
        ('{{"a\\"}}b"}}', 'a"}}b'),
        ("a {{- .Task.Slot -}} b", "a3b"),
        ("{{/* nothing */}}x", "x"),
        ("{{if .Service.Labels.missing}}a{{else}}b{{end}}c", "bc"),
        ('{{if eq .Node.Hostname "other"}}1{{else if eq .Task.Slot "2" "3"}}2{{else}}3{{end}}', "2"),
        ('{{if and .Task.ID (not (eq .Task.Slot "9"))}}{{if true}}in{{end}}{{end}}', "in"),
        ('{{or .Service.Labels.missing "default"}}', "default"),
        ('{{ "tier" | index .Service.Labels }}', "front"),
        ("{{len .Task.ID}} {{ne 1 2}} {{-7}}", "2 true -7"),
        ("{{- .Task.Slot -}}\n x", "3x"),
        ("{{.Task.Port}}", "\0port:\0"),
        ('{{.Task.Port "api"}}', "\0port:api\0"),
        ('{{.Task.Volume}} {{.Task.Volume "cache"}}', "/srv/volumes/shop_data-3 /cache"),
    ],
)
def test_spec_template_placeholders_expand_to_expected_text(text: str, expected: str) -> None:
    assert render(text, SCOPE) == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{{.Task.Nonsense}}", "there is no field .Task.Nonsense"),
        ('{{.Task.Volume "x"}}', "the task has no volume named 'x' (available: data, cache)"),
        ("{{.Task}}", "there is no field .Task"),
        ("{{.Task.ID", "not closed"),
        ('{{"open}}', "not closed"),
        ("{{}}", "cannot read {{}}"),
        ("{{if .Task.ID}}x", "an if block in the template has no matching end"),
        ("{{if .Task.ID}}x{{else}}y", "else block has no matching end"),
        ("x{{end}}", "{{end}} without an if"),
        ("{{.Task.ID | printf}}", "there is no function printf"),
        ("{{range .Service.Labels}}x{{end}}", "loops and variables are not supported"),
        ("{{$x := .Task.ID}}{{$x}}", "loops and variables are not supported"),
        ("{{(.Task.ID}}", "cannot read {{(.Task.ID}}"),
        ("{{.Task.ID .Task.ID}}", "there is no field .Task.ID"),
        ('{{index .Node.Labels "x"}}', "there is no field .Node.Labels"),
        ('{{index .Task.ID "x"}}', "wrong arguments for index"),
        ('{{env "HOME"}}', "there is no function env"),
        (f"{'{{if true}}' * 65}{'{{end}}' * 65}", "more than 64 nested if blocks"),
        (f"{{{{.Task.ID{' | len' * 2000}}}}}", "more than 64 pipes"),
        ('{{.Task.Port "nope"}}', "publishes no port named 'nope'"),
        ('{{"\\q"}}', "cannot parse the template string"),
    ],
)
def test_invalid_template_is_rejected_with_reason(text: str, reason: str) -> None:
    with pytest.raises(TemplateError) as raised:
        render(text, SCOPE)
    assert reason in str(raised.value)


def test_template_error_quotes_only_failing_expression_and_not_surrounding_text() -> None:
    for field in ("env", "hostname", "mounts"):
        bad = 'DB=app:hunter2@db:{{.Task.Port "adm"}}/hunter2'
        value = {"env": (bad,), "hostname": bad, "mounts": (Mount(target="/d", volume_driver_options={"DB": bad}),)}[
            field
        ]
        with pytest.raises(TemplateError) as raised:
            expand_spec_templates(ContainerSpec(**{field: value}), SCOPE, budget=None)
        assert str(raised.value).startswith('{{.Task.Port "adm"}} in ')
        assert "hunter2" not in str(raised.value)
    with pytest.raises(TemplateError) as raised:
        render("a {{ hunter2", SCOPE, "variable DB")
    assert str(raised.value) == "variable DB: a template action is not closed with }}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('docker ps --format "{{.Names}}"', 'docker ps --format "{{.Names}}"'),
        ("Host(`{{ normalize .Name }}.example.org`)", "Host(`{{ normalize .Name }}.example.org`)"),
        ("{{range .Mounts}}{{.Source}}{{end}}", "{{range .Mounts}}{{.Source}}{{end}}"),
        ("{{range .Service.Labels}}{{.}}{{end}}", "{{range .Service.Labels}}{{.}}{{end}}"),
        ('{"a":{"b":1}}', '{"a":{"b":1}}'),
        ('{{"a":1}', '{{"a":1}'),
        ("run -p {{.Task.Port}}:80 --format {{.ID}}", "run -p \0port:\0:80 --format {{.ID}}"),
        ('{{.Task.Port "api"}} {{if eq .Task.Slot "3"}}third{{end}}', "\0port:api\0 third"),
    ],
)
def test_template_syntax_meant_for_application_is_left_unchanged_in_arguments(text: str, expected: str) -> None:
    container = ContainerSpec(command=(text,), args=("x", text))
    filled = expand_spec_templates(container, SCOPE, budget=None)
    assert (filled.command, filled.args) == ((expected,), ("x", expected))


def test_hostname_limit_applies_after_expansion() -> None:
    fits = ContainerSpec(hostname="{{.Task.Slot}}" + "x" * 63)
    assert expand_spec_templates(fits, SCOPE, budget=None).hostname == "3" + "x" * 63
    with pytest.raises(TemplateError, match="has 65 characters, and the limit is 64"):
        expand_spec_templates(ContainerSpec(hostname="{{.Task.ID}}" + "x" * 63), SCOPE, budget=None)


@pytest.mark.parametrize(
    "template",
    ["{{.Service.Name}}.{{ .Task.Slot }}.{{.Task.ID}}-{{- .Node.ID}}", "{{.Task.Name}}", "plain", "{{.Service.ID}}"],
)
def test_minimum_length_of_hostname_template_is_computed_before_task_exists(template: str) -> None:
    scope = dataclasses.replace(
        SCOPE, task_id="t" * 25, node_id="n" * 25, service_id="s" * 25, task_slot="1", task_name=f"web.1.{'t' * 25}"
    )
    assert min_hostname_length(template, "web") == len(render(template, scope))


def test_minimum_length_of_hostname_template_ignores_node_specific_values() -> None:
    assert min_hostname_length("{{.Node.Hostname}}-x", "web") == 2
    assert min_hostname_length('{{if eq .Task.Slot "1"}}a{{end}}' + "x" * 99, "web") == 0


def test_every_templated_field_is_expanded() -> None:
    ports = (
        PortConfig(target_port=80, published_port=8080),
        PortConfig(name="own", target_port=90, published_port=9090, publish_mode=PublishMode.HOST),
    )
    container = ContainerSpec(
        command=("run", "{{.Task.Slot}}"),
        args=("--port", "{{.Task.Port}}"),
        env=("NAME={{.Service.Name}}", 'OWN={{.Task.Port "own"}}'),
        hostname="{{.Node.Hostname}}-{{.Task.Slot}}",
        mounts=(
            Mount(
                type=MountType.VOLUME,
                source="data-{{.Task.Slot}}",
                target="/data/{{.Task.ID}}",
                labels={"s": "{{.Service.Name}}"},
                volume_driver_options={"o": "{{.Task.Port}}"},
            ),
        ),
    )
    spec = make_spec(container=container, endpoint=EndpointSpec(ports=ports))
    node = NodeFacts(id=NODE, hostname="host", platform=Platform())
    bundle = build_bundle(make_task(5), spec, node)
    assert bundle.name == f"web.5.{task_id(5)}"
    assert [(need.target_port, need.fixed_port) for need in bundle.ports] == [(80, 0), (90, 9090)]
    assert find_port_placeholders(bundle.container) == {"", "own"}
    filled = substitute_ports_in_spec(bundle.container, {"": 20001, "own": 9090})
    assert filled.command == ("run", "5")
    assert filled.args == ("--port", "20001")
    assert filled.env == ("NAME=web", "OWN=9090")
    assert filled.hostname == "host-5"
    mount = filled.mounts[0]
    assert (mount.source, mount.target, mount.labels) == ("data-5", f"/data/{task_id(5)}", {"s": "web"})
    assert mount.volume_driver_options == {"o": "20001"}


@pytest.mark.parametrize(("driver", "paths"), [("process", ["/vol/shop_data-5", "/b"]), ("docker", ["/a", "/b"])])
def test_task_volume_template_function_expands_volume_name_to_its_path(driver: str, paths: list[str]) -> None:
    mounts = (
        Mount(type=MountType.VOLUME, source="shop_data-{{.Task.Slot}}", target="/a"),
        Mount(type=MountType.CLUSTER, source="films", target="/b"),
        Mount(type=MountType.VOLUME, target="/c"),
        Mount(type=MountType.TMPFS, target="/d"),
    )
    spec = make_spec(driver, container=ContainerSpec(env=('WHERE={{.Task.Volume "data"}}',), mounts=mounts))
    labelled = msgspec.structs.replace(spec.annotations, labels={STACK_LABEL: "shop"})
    node = NodeFacts(id=NODE, hostname="host", platform=Platform(), volumes_dir="/vol")
    bundle = build_bundle(make_task(5), msgspec.structs.replace(spec, annotations=labelled), node)
    assert bundle.volumes == dict(zip(("data", "films"), paths, strict=True))
    assert bundle.container.env == (f"WHERE={paths[0]}",)


PAYLOADS = FileTemplateScope(
    scope=SCOPE, env={"COLOUR": "red"}, secrets={"key": b"hush", "raw": b"\xff"}, configs={"app.conf": b"a=1"}
)


def test_templated_secret_or_config_can_use_env_variables_secrets_and_configs() -> None:
    scope = dataclasses.replace(PAYLOADS)
    text = b'{{env "COLOUR"}} {{env "MISSING"}} {{config "app.conf"}} {{.Task.Slot}}'
    assert render_secret_or_config(text, "golang", scope, "config c") == b"red  a=1 3"
    before = scope.used_secret
    assert render_secret_or_config(b'pw={{secret "key"}}', "golang", scope, "config c") == b"pw=hush"
    assert (before, scope.used_secret) == (False, True)
    assert render_secret_or_config(b"{{.Nothing}}\xff", "", scope, "config c") == b"{{.Nothing}}\xff", (
        "a payload that isn't a template must be unchanged"
    )


@pytest.mark.parametrize(
    ("data", "templating", "reason"),
    [
        (b"x", "jinja", "unsupported template driver 'jinja'"),
        (b"\xff{{", "golang", "UTF-8"),
        (b'one\ntwo {{secret "nope"}}', "golang", "line 2"),
        (b'{{secret "raw"}}', "golang", "line 1"),
        (b"{{open", "golang", "line 1"),
        (b"a\n\n{{if true}}\n{{hidden words}}{{end}}", "golang", "line 4"),
    ],
)
def test_invalid_templated_secret_is_rejected_without_revealing_its_content(
    data: bytes, templating: str, reason: str
) -> None:
    with pytest.raises(TemplateError) as raised:
        render_secret_or_config(data, templating, PAYLOADS, "secret s")
    assert reason in str(raised.value)
    assert str(raised.value).startswith("secret s: ")
    assert "hidden" not in str(raised.value)


@given(st.text(alphabet='{}-|()"`.if else end\n\\Task0x', max_size=80))
def test_any_text_expands_or_raises_template_error(text: str) -> None:
    with contextlib.suppress(TemplateError):
        assert isinstance(render(text, SCOPE), str)
