"""How ``swarmctl deploy`` applies a platform manifest and ``RELEASE_COMMAND``."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from swarmbus import Client
from swarmbus.cli.swarmctl import main
from swarmbus.features.applications.cluster_builds import source_jobs
from swarmbus.features.applications.detection.manifests.model import AppManifest, SecretFormat
from swarmbus.features.applications.detection.manifests.reader import DATABASES_MAX, read_app_manifest
from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.detection.procfile import extract_shell_line, render_stack_file
from swarmbus.features.applications.workflows.source.app_detection import AppDefinition
from swarmbus.features.applications.workflows.source.app_setup import SetupOffer
from swarmbus.features.applications.workflows.source.declared_commands import add_declared_commands
from swarmbus.features.applications.workflows.source.directory_deploy import load_app_directory
from swarmbus.features.applications.workflows.source.manifest_adoption import MANIFEST_LABEL
from swarmbus.kit.errors import Conflict, InvalidArgument, PermissionDenied
from swarmbus.kit.model.security.generated_secrets import collect_generated_secrets
from swarmbus.kit.model.specs import Annotations, ContainerSpec, ServiceSpec, TaskSpec
from swarmbus.operations.context import Context
from swarmbus.releases.workflows.planning import planner
from swarmbus.releases.workflows.planning.planner import plan_stack
from swarmbus.releases.workflows.stack.options import DeployOptions
from swarmbus.spec.stack.file import StackFile, parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from tests.shell.applications.test_app_variables import env, server, store, with_client  # noqa: F401
from tests.support.inputs.source_apps import write_files

pytestmark = pytest.mark.usefixtures("server")
BLUEPRINT = """
services:
  - type: web
    name: shop
    numInstances: 2
    healthCheckPath: /up
    buildCommand: make assets
    startCommand: serve --port 10000
    preDeployCommand: ./migrate
    disk: {mountPath: /var/data}
    envVars: [{key: KEY, generateValue: true}, {key: MODE, value: production}]
  - {type: cron, name: clean, schedule: "0 3 * * *", startCommand: clean, envVars: [{key: MODE, value: $é}]}
"""


class Output(list[str]):
    on_interrupt = ""

    def print_to_stderr(self, text: str, /) -> None:
        self.append(text)


def load(
    directory: Path, files: dict[str, str], *, creates: bool = False, ttl: str | None = None
) -> tuple[StackFile, str]:
    """Write files, and return the stack that a deployment would apply, and its output."""
    write_files(directory, files)
    output = Output()

    async def run(client: Client) -> StackFile:
        file, _ = await load_app_directory(
            Context(client, output), directory, DeployOptions(name="shop", ttl=ttl), SetupOffer()
        )
        for spec in file.services if creates else ():
            await client.services.create(spec)
        return file

    return with_client(run), "\n".join(output)


def list_lines(file: StackFile) -> dict[str, str | None]:
    return {
        x.annotations.name.removeprefix("shop_"): extract_shell_line(x.task.container.command) for x in file.services
    }


def get_env(file: StackFile, process: str = "web") -> dict[str, str]:
    (spec,) = (each for each in file.services if each.annotations.name == f"shop_{process}")
    return dict(each.split("=", 1) for each in spec.task.container.env if each != "FORWARDED_ALLOW_IPS=*")


def test_first_deployment_adopts_blueprint_and_follows_its_edits(tmp_path: Path) -> None:
    first, output = load(tmp_path, {"render.yaml": BLUEPRINT}, creates=True)
    assert list_lines(first) == {"web": "serve --port $PORT", "clean": "clean", "release": "./migrate"}
    assert (first.builds["shop_web"].command, first.persistent_paths) == ("make assets", ("/var/data",))
    assert (get_env(first)["MODE"], get_env(first, "clean")["MODE"]) == ("production", "$é")
    assert "healthCheckPath is ignored; use `swarmctl deploy --check-path /up`" in output
    edited = BLUEPRINT.replace("production}", "new}, {key: ADDED, value: a}").replace("./migrate", "./other")
    second, output = load(tmp_path, {"render.yaml": edited})
    assert get_env(second) == get_env(first) | {"MODE": "new", "ADDED": "a"}
    assert (list_lines(second)["release"], "ignored" in output) == ("./other", False)
    assert "surprise is ignored" in load(tmp_path, {"render.yaml": f"{BLUEPRINT}surprise: 1"})[1]
    with pytest.raises(InvalidArgument, match="the application depends on it"):
        load(tmp_path, {"render.yaml": "["})


def test_deployed_application_ignores_blueprint_until_it_adopts_it(tmp_path: Path) -> None:
    before, _ = load(tmp_path, {"index.html": ""}, creates=True)
    after, output = load(tmp_path, {"render.yaml": BLUEPRINT})
    assert (after.services, after.persistent_paths) == (before.services, ())
    assert f"swarmctl service update --label-add {MANIFEST_LABEL}=render.yaml shop_web && swarmctl deploy" in output
    assert main(["service", "update", "--detach", "--label-add", f"{MANIFEST_LABEL}=render.yaml", "shop_web"]) == 0
    adopted, output = load(tmp_path, {})
    assert (list_lines(adopted)["web"], get_env(adopted)) == (
        "serve --port $PORT",
        {"RENDER": "true", "MODE": "production", "SWARMBUS_PERSISTENT_DIRS": "/var/data"},
    )
    assert 'swarmctl env set shop KEY="$(openssl rand -base64 32)"' in output


def test_procfile_takes_precedence_over_blueprint(tmp_path: Path) -> None:
    file, output = load(tmp_path, {"render.yaml": BLUEPRINT, "Procfile": "web: own\nbuild: own"})
    assert (list_lines(file), file.builds["shop_web"].command) == ({"web": "own", "release": "./migrate"}, "")
    assert "`clean: 0 3 * * * clean`" in output


@pytest.mark.parametrize("schedule", ["30 2 * * *", "*/5 * * * mon-fri", "@daily"])
def test_procfile_line_with_schedule_is_scheduled_job(
    tmp_path: Path, schedule: str, capsys: pytest.CaptureFixture[str]
) -> None:
    file, _ = load(tmp_path, {"Procfile": f"web: 7z x\nclean: {schedule}  rm -f *.tmp"}, creates=True)
    assert list_lines(file) == {"web": "7z x", "clean": "rm -f *.tmp"}
    assert main(["app", "info", "shop"]) == 0
    assert f"clean at {schedule} UTC; no run yet" in capsys.readouterr().out
    with pytest.raises(InvalidArgument, match="command"):
        load(tmp_path, {"stack.yaml": "services: {clean: {x-driver: process, build: .}}"})


@pytest.mark.parametrize(
    "line",
    ["a: 30 2 * * run x", "a: 61 2 * * * run", "a: @daily", "a: @often run", "web: @daily a", "a: 0 0 2 * * * b"],
)
def test_invalid_schedule_is_rejected_with_its_line(tmp_path: Path, line: str) -> None:
    with pytest.raises(InvalidArgument, match="Procfile:2"):
        load(tmp_path, {"Procfile": f"worker: run\n{line}"})


def test_first_procfile_line_with_schedule_does_not_drop_detected_site(tmp_path: Path) -> None:
    load(tmp_path, {"index.html": ""}, creates=True)
    with pytest.raises(InvalidArgument, match="has only scheduled lines"):
        load(tmp_path, {"Procfile": "clean: @daily clean"})


def test_printed_stack_file_is_equivalent_to_blueprint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    before, _ = load(tmp_path, {"render.yaml": BLUEPRINT}, creates=True)
    monkeypatch.chdir(tmp_path)
    assert main(["deploy", "--print", "--name", "shop"]) == 0
    after, _ = load(tmp_path, {"stack.yaml": capsys.readouterr().out})
    assert (after.services, after.builds, after.persistent_paths) == (before.services, before.builds, ("/var/data",))


def test_release_command_adds_release_process_until_it_is_unset(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert env("set", "RELEASE_COMMAND=migrate $A\nseed") == 0
    file, _ = load(tmp_path, {"Procfile": "web: serve"}, creates=True)
    assert list_lines(file) == {"web": "serve", "release": "migrate $A && seed"}
    assert env("unset", "RELEASE_COMMAND") == 0
    assert "takes effect at the next `swarmctl deploy`" in capsys.readouterr().err
    file, _ = load(tmp_path, {})
    assert (list_lines(file), "shop_release" in file.retired) == ({"web": "serve"}, True)


@pytest.mark.parametrize(
    "files", [{"Procfile": "web: a\nrelease: b"}, {"stack.yaml": "services: {web: {x-driver: process, command: a}}"}]
)
def test_release_command_is_ignored_with_warning_when_files_define_release(
    tmp_path: Path, files: dict[str, str]
) -> None:
    env("set", "RELEASE_COMMAND=migrate")
    file, output = load(tmp_path, files)
    assert ("RELEASE_COMMAND is ignored" in output, "migrate" in list_lines(file).values()) == (True, False)


def test_release_command_of_operator_never_gets_host_access(tmp_path: Path) -> None:
    with_client(lambda client: store(client, is_admin=False, RELEASE_COMMAND="planted"))
    with pytest.raises(PermissionDenied, match="an admin must set RELEASE_COMMAND"):
        load(tmp_path, {"Procfile": "web: serve"})


@pytest.mark.parametrize("entry", ["RELEASE_COMMAND=planted", "RELEASE_COMMAND=", "PERSISTENT_PATHS=lib", "MODE=debug"])
def test_deployment_is_rejected_when_used_variable_is_removed_before_planning(tmp_path: Path, entry: str) -> None:
    name = entry.partition("=")[0]
    env("set", entry)
    file, _ = load(tmp_path, {"render.yaml": BLUEPRINT})
    env("unset", name)
    with pytest.raises(Conflict, match=f"{name} was changed"):
        with_client(lambda client: plan_stack(Context(client, Output()), replace(file, builds={}), DeployOptions()))


@pytest.mark.parametrize(("variable", "line"), [(None, "/app/migrate"), ("echo $A", "echo $A")])
def test_container_runs_release_command_of_manifest_or_variable(
    tmp_path: Path, variable: str | None, line: str
) -> None:
    manifest = AppManifest(file="fly.toml", release="/app/migrate", is_for_image=True)
    found = AppDefinition("Dockerfile", "", {"web": ""}, container_port=8080)
    app, declared = add_declared_commands(tmp_path, "shop", found, manifest, variable)
    text = render_stack_file("shop", app.programs, {}, 8080, None, declared)
    file = parse_stack_files([(str(tmp_path / "Dockerfile"), text)], "shop", {}, reader=LOCAL_FILES)
    assert list_lines(file) == {"web": None, "release": line}
    native, _ = add_declared_commands(tmp_path, "shop", found._replace(container_port=0), manifest, None)
    assert ("release" in native.programs, "uses a path in the image" in native.notes[0]) == (False, True)


def test_build_ignores_variable_that_plan_does_not_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, _ = load(tmp_path, {"Procfile": "web: serve"})
    prepare = planner.create_planner

    async def prepare_and_set(context: Context, *arguments: Any) -> Any:
        prepared = await prepare(context, *arguments)
        await store(context.client, is_admin=False, PYTHON_EXTRAS="planted")
        return prepared

    def report_variables(_: object, variables: dict[str, str], *__: object) -> None:
        raise Conflict(f"built with {sorted(variables)}")

    monkeypatch.setattr(planner, "create_planner", prepare_and_set)
    monkeypatch.setattr(source_jobs, "create_build_request", report_variables)
    with pytest.raises(Conflict, match=r"built with \['FORWARDED_ALLOW_IPS'\]"):
        with_client(lambda client: plan_stack(Context(client, Output()), file, DeployOptions()))


def create_extra_process(file: StackFile, label: str) -> None:
    """Create a container that an operator could have added to the stack."""
    labels = {**file.services[0].annotations.labels, MANIFEST_LABEL: label}
    spec = ServiceSpec(
        annotations=Annotations(name="shop_a", labels=labels), task=TaskSpec(container=ContainerSpec(image="a:1"))
    )
    with_client(lambda client: client.services.create(spec))


def test_service_of_operator_cannot_adopt_manifest(tmp_path: Path) -> None:
    before, _ = load(tmp_path, {"Procfile": "web: serve"}, creates=True)
    create_extra_process(before, "render.yaml")
    after, output = load(tmp_path, {"render.yaml": BLUEPRINT})
    assert (after.builds, "render.yaml is ignored" in output) == (before.builds, True)


def test_label_with_unknown_file_is_ignored(tmp_path: Path) -> None:
    load(tmp_path, {"Procfile": "web: serve"}, creates=True)
    assert main(["service", "update", "--detach", "--label-add", f"{MANIFEST_LABEL}=planted", "shop_web"]) == 0
    assert "planted" not in load(tmp_path, {})[1]


def test_notes_have_no_control_characters(tmp_path: Path) -> None:
    manifest = AppManifest(file="fly.toml", release="/app/migrate\x1b[2J\nforged", is_for_image=True)
    found, _ = add_declared_commands(tmp_path, "shop", AppDefinition("Procfile", "", {"web": "a"}), manifest, None)
    assert [each.isprintable() for each in found.notes] == [True]


def test_links_to_files_outside_directory_are_not_read(tmp_path: Path) -> None:
    write_files(tmp_path, {"private": '{"env": {"PRIVATE": "a"}}', "env/example": "PRIVATE=a", "shop/own": "OWN=a"})
    links = {"app.json": "../private", ".env.example": "../env/example", "env": "../env", ".env.sample": "own"}
    for name, target in links.items():
        (tmp_path / "shop" / name).symlink_to(target)
    file, output = load(tmp_path / "shop", {"Procfile": "web: serve"})
    assert (get_env(file), "PRIVATE" in output, "app.json is ignored: it is a link" in output) == ({}, False, True)
    assert [each.name for each in list_example_variables(tmp_path / "shop")] == ["OWN"]


@pytest.mark.parametrize(
    ("variable", "ttl", "is_kept"),
    [
        ("DATABASE_URL, value: 'postgres://db.example.com/x'", "1d", False),
        ("DB_HOST, value: db.example.com", "1d", False),
        ("DB_HOST, value: db.example.com", None, True),
        ("DATABASE_URL, value: 'sqlite:///a.db'", "1d", True),
    ],
)
def test_preview_omits_release_line_for_remote_database(
    tmp_path: Path, variable: str, ttl: str | None, is_kept: bool
) -> None:
    service = f"type: web, startCommand: serve, preDeployCommand: ./migrate, envVars: [{{key: {variable}}}]"
    file, output = load(tmp_path, {"render.yaml": f"services: [{{{service}}}]"}, ttl=ttl)
    assert ("release" in list_lines(file), "release command is ignored" in output) == (is_kept, not is_kept)


def test_render_secret_is_base64_and_keeps_its_value(tmp_path: Path) -> None:
    first, _ = load(tmp_path, {"render.yaml": BLUEPRINT, "requirements.txt": ""}, creates=True)
    secrets = collect_generated_secrets(first.services)
    assert len(base64.b64decode(secrets["KEY"], validate=True)) == 32
    assert collect_generated_secrets(load(tmp_path, {})[0].services) == secrets


def test_render_secret_of_earlier_version_stays_hexadecimal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr(SecretFormat, "format_key", lambda *_: "ab" * 32)
        load(tmp_path, {"render.yaml": BLUEPRINT, "requirements.txt": ""}, creates=True)
    assert collect_generated_secrets(load(tmp_path, {})[0].services) == {"KEY": "ab" * 32}


def test_manifest_creates_limited_number_of_databases(tmp_path: Path) -> None:
    addons = [{"plan": "heroku-postgresql", "as": f"DB{number}"} for number in range(60)]
    write_files(tmp_path, {"app.json": json.dumps({"addons": addons})})
    manifest = read_app_manifest(tmp_path)
    assert len(manifest.databases) == DATABASES_MAX
    assert "of its 60 databases" in manifest.warnings[-1]
