"""Tests that the dashboard's forms change only the edited fields, and that no input is lost, in a real browser."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from swarmbus import BlockingClient
from swarmbus.kit.errors import FailedPrecondition
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT
from swarmbus.kit.model import parsing, specs
from swarmbus.kit.model.objects import UpdateStatus
from swarmbus.kit.model.scaling_specs import Autoscale, CanaryStep, ScaleTarget
from swarmbus.kit.model.spec_edits import add_labels, replace_container, replace_ports, replace_task
from swarmbus.kit.model.states import RestartCondition, UpdateState
from swarmbus.kit.model.workloads.scaling import with_autoscale
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.operations.scaling import with_forced_update
from tests.support.clients.page_browser import CHROMIUM, Dashboard, open_details, opened, serve_dashboard, sign_in
from tests.support.seeds import SEED, limit_examples

pytestmark = [
    pytest.mark.timeout(180),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser is installed (Debian: chromium)"),
]
TEXTS = ("plain", "", " padded ", 'it\'s "$x"', "one\ntwo\n", "a\r\nb\r\n", "mixed\r\n\n\r", "grüße <b>")
PORTS = (
    "published=8340,target=8000,http,basic-auth=key,allow=10.0.0.0/8",
    "published=8443,target=8001,host=a.test,host=b.test,tls-secret=key,hsts=1h",
    "5353:53/udp",
    "published=9000,target=9000,mode=host",
)
MOUNTS = ("type=tmpfs,target=/tmp", "source=files,target=/files,volume-pin=no", "type=volume,target=/anon")
CHECK = "task.container.health_check"


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    with serve_dashboard(tmp_path) as found:
        yield found


@pytest.fixture
def client(dashboard: Dashboard, tmp_path: Path) -> Iterator[BlockingClient]:
    with BlockingClient(tmp_path / "control.sock") as found:
        yield found


@pytest.fixture
def page(dashboard: Dashboard, browser: Browser) -> Page:
    found = opened(browser, dashboard.address)
    found.emulate_media(reduced_motion="reduce")
    sign_in(found)
    return found


def generate_spec(rng: random.Random, name: str, secret_id: Any, *, is_job: bool) -> specs.ServiceSpec:
    driver = rng.choice(("docker", "oci", "process"))
    test = rng.choice((("CMD", "check", *rng.sample(TEXTS, 2)), ("CMD-SHELL", "a\r\nb"), ("HTTP", ":80/"), ()))
    container = specs.ContainerSpec(
        image={"docker": "web:1", "oci": "/srv/web", "process": ""}[driver],
        isolation=rng.choice(("sandbox", "process")) if driver == "process" else "default",
        command=rng.choice((("sh", "-c", "run $X\r\n"), ("run", rng.choice(TEXTS)))),
        args=tuple(rng.sample(TEXTS, rng.randrange(3))),
        env=("A=old", "BARE", "KEY=a\r\nb", *(f"{rng.choice('XY')}={text}" for text in rng.sample(TEXTS, 3))),
        mounts=tuple(parsing.mount(each, "") for each in rng.sample(MOUNTS, len(MOUNTS))),
        secrets=tuple(
            specs.SecretReference(secret_id=secret_id, secret_name="key", target=specs.FileTarget(name=x, mode=0o400))
            for x in ("one", "two")
        ),
        health_check=specs.HealthCheck(test=test, interval_s=rng.uniform(1, 99), start_interval_s=2),
        labels={"note": rng.choice(TEXTS)},
    )
    limits = specs.Resources(nano_cpus=rng.randrange(10**7, 10**10), memory_bytes=rng.randrange(10**7, 10**10))
    task = specs.TaskSpec(
        driver=driver,
        container=container,
        resources=specs.ResourceRequirements(limits=limits),
        restart=specs.RestartPolicy(condition=RestartCondition.ON_FAILURE, jitter=rng.random()),
        placement=specs.Placement(constraints=("node.role!=x", " node.role == manager "), priority=rng.randrange(9)),
    )
    spec = specs.ServiceSpec(annotations=specs.Annotations(name=name, labels={"note": rng.choice(TEXTS)}), task=task)
    if is_job:
        schedule = specs.CronSchedule(cron="@daily", time_zone=rng.choice(("Asia/Tokyo", "Europe/Berlin")), keep_last=7)
        return replace(spec, mode=rng.choice((specs.ReplicatedJob, specs.GlobalJob))(schedule=schedule))
    spec = add_labels(
        replace_ports(spec, (parsing.port(x, "") for x in PORTS[:3])), {"swarmbus.ingress.8000.rate": "5"}
    )
    if rng.random() < 0.5:
        spec = replace_ports(spec, (*spec.endpoint.ports, parsing.port(PORTS[3], "")))
    else:
        spec = replace(spec, update=specs.UpdateConfig(canary=(CanaryStep(percent=12.5, duration_s=61.25),)))
    targets = (ScaleTarget(metric="cpu", value=70, is_percent=True), ScaleTarget(metric="rps", value=rng.uniform(1, 9)))
    autoscale = Autoscale(max_replicas=4, targets=targets, scale_down_delay_s=rng.uniform(60, 999))
    return with_autoscale(spec, replace(autoscale, is_pinned=rng.random() < 0.5))


def with_value(parent: Any, path: str, value: object) -> Any:
    name, _, rest = path.partition(".")
    if isinstance(parent, tuple):
        return tuple(
            x if at != int(name) else with_value(x, rest, value) if rest else value for at, x in enumerate(parent)
        )
    return replace(parent, **{name: with_value(getattr(parent, name), rest, value) if rest else value})


def list_edits(spec: specs.ServiceSpec) -> dict[str, tuple[str, str, object]]:
    """Return the text to enter in each field, by its label, with the path and value that it should change."""
    volume = [each.source for each in spec.task.container.mounts].index("files")
    is_native, is_job = spec.task.driver == "process", specs.is_job(spec)
    edits: dict[str, tuple[str, str, object]] = {
        "Command": ("go 'a b'", f"task.container.{'command' if is_native else 'args'}", ("go", "a b")),
        "Value of A": ("new\nline ", "task.container.env.0", "A=new\nline "),
        "Value of KEY": ("a\nc", "task.container.env.2", "KEY=a\r\nc"),
        "Variable name": ("B", "task.container.env.0", "B=old"),
        "Mount path": ("/other", f"task.container.mounts.{volume}.target", "/other"),
        "Memory limit": ("1.5g", "task.resources.limits.memory_bytes", 3 << 29),
        "CPU reservation": (".001", "task.resources.reservations.nano_cpus", 10**6),
        "Constraint": ("node.role!=y", "task.placement.constraints.0", "node.role!=y"),
    }
    if not is_native:
        edits["Image"] = (image := f"{spec.task.container.image}2", "task.container.image", image)
        edits["Entry point"] = ("init -v", "task.container.command", ("init", "-v"))
    if not is_native or (spec.task.container.health_check or specs.HealthCheck()).test:
        edits["Timeout"] = ("1m 30s", f"{CHECK}.timeout_s", 90)
    if is_job:
        return edits | {
            "Minute, hour, day, month, weekday": ("5 4 * * *", "mode.schedule.cron", "5 4 * * *"),
            "Time zone": ("America/Lima", "mode.schedule.time_zone", "America/Lima"),
        }
    return edits | {
        "Published port": ("8341", "endpoint.ports.0.published_port", 8341),
        "Domain name": ("c.test", "endpoint.ports.1.ingress.http.hosts", ("c.test",)),
        "Minimum": ("2", "autoscale.min_replicas", 2),
        "Target per task": ("60%", "autoscale.targets.0.value", 60),
    }


@pytest.mark.ci
def test_editing_one_field_of_random_service_changes_nothing_else(client: BlockingClient, page: Page) -> None:
    rng, used = random.Random(SEED), list[str]()
    secret = client.secrets.create(specs.SecretSpec(annotations=specs.Annotations(name="key"), data=b"x"))
    for number in range(limit_examples(24, ci=6)):
        service = client.services.create(generate_spec(rng, f"random{number}", secret.id, is_job=number % 3 == 2))
        edits = list_edits(service.spec)
        label = min(rng.sample(sorted(edits), len(edits)), key=used.count)
        text, path, value = edits[label]
        used.append(label)
        expect(page.locator("#place")).not_to_contain_text("Preview")
        page.evaluate("(id) => { location.hash = `#/service/${id}`; }", service.id)
        expect(page.locator("#panel-title")).to_have_text(service.name)
        page.get_by_role("link", name="Edit").click()
        page.get_by_text("Public domain" if label == "Domain name" else "Public port").click()
        page.locator("details").evaluate_all("(all) => all.forEach((each) => { each.open = true; })")
        page.get_by_label(label, exact=True).first.fill(text)
        page.get_by_role("button", name="Update").click()
        expect(page.locator("#panel-title")).to_have_text(service.name)
        assert client.services.remove(service.id).spec == with_value(service.spec, path, value), f"seed {SEED}: {label}"


def test_form_keeps_input_and_applies_it_on_top_of_concurrent_change(
    dashboard: Dashboard, client: BlockingClient, page: Page
) -> None:
    def set_variables(*env: str) -> Callable[[specs.ServiceSpec], specs.ServiceSpec]:
        return lambda spec: replace_container(spec, env=env)

    client.services.update("cache", set_variables("A=1", "B=1", "C=1"))
    open_details(page, "cache")
    page.get_by_role("link", name="Edit").click()
    page.get_by_label("Value of B").fill("mine")
    page.get_by_label("Image", exact=True).fill("redis:7")
    page.keyboard.type(" ")  # Input that changes nothing must not cancel the pending preview.
    expect(page.get_by_role("button", name="Update")).to_be_enabled()
    page.reload()
    expect(page.get_by_label("Value of B")).to_have_value("mine")
    expect(page.get_by_role("button", name="Update")).to_be_enabled()

    theirs = client.services.update("cache", lambda x: replace_container(x, env=("B=2", "D=1"), user="app")).spec
    page.get_by_role("button", name="Update").click()
    expect(page.locator(".changes").first.locator("ins")).to_have_text(["B=2", "D=1", "app"])
    expect(page.locator(".changes").last).to_have_text("EnvironmentB=2B=mine")
    with page.expect_request("**/ui/form/**") as sent:
        page.get_by_role("button", name="Apply yours on top").click()
    changes = {"image": "redis:7 ", "env": [{"at": 0, "cells": [None, "mine"]}]}
    assert (sent.value.post_data_json or {})["changes"] == changes
    expect(page.locator("#panel-title")).to_have_text("cache")
    assert client.services.get("cache").spec == set_variables("B=mine", "D=1")(theirs)

    undone = replace(
        client.services.rollback("cache"), update_status=UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED)
    )
    dashboard.web.call(lambda server: server.commit(build_update_op(undone)))
    page.get_by_role("link", name="Edit").click()
    expect(page.locator(".plan")).to_contain_text("An update was rolled back")
    expect(page.get_by_label("Value of B")).to_have_value("mine")
    page.get_by_role("button", name="Discard changes").click()
    expect(page.get_by_label("Value of B")).to_have_value("2")

    page.get_by_label("Value of B").fill("edited")
    client.services.update("cache", set_variables("D=1"))
    page.get_by_label("Value of B").fill("removed")
    expect(page.locator(".plan")).to_contain_text("removed or replaced a row that you edited")
    expect(page.get_by_role("button", name="Update")).to_be_disabled()


def test_service_panel_previews_scaling_and_offers_only_useful_rollback(
    dashboard: Dashboard, client: BlockingClient, page: Page
) -> None:
    client.services.update("cache", lambda spec: replace_task(spec, placement=specs.Placement(max_replicas=1)))
    client.services.update("cache", with_forced_update)
    rejections = deque(FailedPrecondition("would split volume data") for _ in range(100))
    dashboard.web.call(lambda server: server.fail_before.update({CHECK_DEPLOYMENT.name: rejections}))
    open_details(page, "cache")
    page.get_by_role("button", name="Scale up").click()
    expect(page.locator(".scale :is(.warn, .bad)")).to_contain_text(["No eligible node", "would split volume data"])
    expect(page.get_by_role("button", name="Apply")).to_be_disabled()
    page.get_by_role("button", name="More actions").click()
    expect(page.get_by_role("button", name="Roll back")).to_have_count(0)
    client.services.update("cache", lambda x: replace_container(x, image="redis:8", shm_size_bytes=1 << 20))
    page.get_by_role("button", name="Roll back").click()
    expect(page.locator("#dialog del")).to_have_text(["redis:8", "1MiB"])
    client.services.update("cache", lambda spec: replace_container(spec, image="redis:9"))
    page.get_by_role("button", name="Roll back", exact=True).click()
    expect(page.locator("#toast")).to_contain_text("has changed since the preview")
