"""Tests ``swarmctl app domain`` and staging, against a control server that orders no certificates."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from swarmbus.cli.swarmctl import main
from swarmbus.features.applications.cli.app import domain
from swarmbus.features.applications.workflows import domains
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument, SwarmError
from swarmbus.kit.messages.control import CREATE_SERVICE, CreateServiceRequest
from swarmbus.kit.messages.deployments import CHECK_DEPLOYMENT
from swarmbus.kit.model.apps.app import App, AppChange, Domain
from swarmbus.kit.model.cluster_specs import ACME_DISABLED_LABEL, LETS_ENCRYPT, AcmeConfig
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.workloads.app_domains import DOMAINS_LABEL, find_https_port, with_domains
from swarmbus.operations.apps import fetch_app, store_app_change
from swarmbus.releases.workflows.previews.hostnames import check_hostnames
from swarmbus.spec.stack.file import StackFile
from tests.shell.applications.test_app_variables import with_client
from tests.shell.applications.test_deploy_setup import STACK, Capture, deploy, read_stored, server
from tests.support.components.user_requests import (
    CLUSTER,
    SITE_OPERATOR,
    Manager,
    build_account,
    build_spec,
    build_state,
)
from tests.support.fakes.control_server import ControlServer
from tests.support.running import run_async

__all__ = ["server"]
ADD = ["app", "domain", "add", "--app", "shop", "--detach", "a.test"]


@pytest.fixture(autouse=True)
def _skip_dns_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domain, "list_domains", AsyncMock(return_value=[]))


def write_stack(host: str) -> None:
    Path("stack.yaml").write_text(STACK.replace('"80"', f"{{target: 80, published: 80, x-ingress: {{host: {host}}}}}"))


@pytest.mark.parametrize("stacks", [(), ("shop",)])
def test_first_domain_states_terms_of_default_acme_server(
    server: ControlServer, monkeypatch: pytest.MonkeyPatch, capsys: Capture, stacks: tuple[str, ...]
) -> None:
    monkeypatch.setattr(domains, "change_settings", release := AsyncMock())
    assert deploy("--setup") == 0
    caller = replace(SITE_OPERATOR, stacks=stacks)
    monkeypatch.setattr("swarmbus.client.client.Client.whoami", AsyncMock(return_value=caller))
    assert main(ADD) == 0
    assert "terms of service" in capsys.readouterr().err
    assert App().apply(release.call_args.args[3]).environment["SITE_URL"] == "https://a.test"


@pytest.mark.parametrize("cause", ["disabled", "taken", "rejected"])
def test_rejected_domain_changes_nothing(server: ControlServer, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    assert deploy("--setup") == 0
    if cause == "disabled":
        assert main(["cluster", "update", "--acme-directory", ""]) == 0
    elif cause == "taken":
        write_stack("A.test")
        assert main(["deploy", "--name", "other", "--detach"]) == 0
    else:
        monkeypatch.setattr(domains, "change_settings", AsyncMock(side_effect=InvalidArgument("rejected")))
    before = read_stored()
    assert main(ADD) != 0
    assert (read_stored(), server.state.cluster.spec.acme.directory) == (before, "")


def test_setup_of_staging_stores_nothing_when_host_is_taken(server: ControlServer, capsys: Capture) -> None:
    write_stack("a.test")
    assert main(["deploy", "--name", "production", "--detach"]) == 0
    assert deploy("--setup") != 0
    assert "SITE=shop.a.test" in capsys.readouterr().err
    assert not read_stored()


def test_setup_updates_derived_address_unless_user_set_it(server: ControlServer) -> None:
    for host in ("a.test", "b.test"):
        write_stack(host)
        assert deploy("--setup") == 0
        assert read_stored()["SITE_URL"] == f"http://{host}"
    assert main(["env", "set", "--detach", "shop", "SITE_URL=http://mine.test"]) == 0
    assert deploy("--setup") == 0
    assert read_stored()["SITE_URL"] == "http://mine.test"


def test_domain_rm_removes_stored_domain_when_not_deployed(server: ControlServer) -> None:
    changes = AppChange(put=(Domain(host="a.test"),))
    with_client(lambda client: store_app_change(client, "shop", changes))
    assert main(["app", "domain", "rm", "b.test", "-a", "shop"]) != 0
    assert main(["app", "domain", "rm", "a.test", "-a", "shop"]) == 0
    assert with_client(lambda client: fetch_app(client, "shop")).entries == {}


def test_operator_gets_only_hosts_that_no_hidden_stack_serves() -> None:
    other = Service(id="other", spec=with_domains(build_spec("other_web", "0"), ["taken.test"]))
    send = partial(Manager(build_state(build_account(SITE_OPERATOR), other)).send, SITE_OPERATOR)
    services = SimpleNamespace(list=AsyncMock(return_value=[]), check_deployment=partial(send, CHECK_DEPLOYMENT))
    context = SimpleNamespace(client=SimpleNamespace(services=services, whoami=AsyncMock(return_value=SITE_OPERATOR)))
    taken, free = (with_domains(build_spec("site_web", "0"), [x], maintenance=True) for x in ("taken.test", "a.test"))

    async def scenario() -> None:
        with pytest.raises(InvalidArgument, match="another stack already serves"):
            await check_hostnames(context, StackFile(name="site", services=(taken,)))
        await check_hostnames(context, StackFile(name="site", services=(free,)))
        await send(CREATE_SERVICE, CreateServiceRequest(spec=free))

    run_async(scenario())


@pytest.mark.parametrize("case", ["first", "configured", "disabled", "other stack", "port option"])
def test_operators_domain_selects_acme_server_only_when_admin_made_no_choice(case: str) -> None:
    acme = CLUSTER.spec.acme if case == "configured" else AcmeConfig()
    annotations = replace(CLUSTER.spec.annotations, labels={ACME_DISABLED_LABEL: "true"} if case == "disabled" else {})
    cluster = replace(CLUSTER, spec=replace(CLUSTER.spec, acme=acme, annotations=annotations))
    manager = Manager(build_state(build_account(SITE_OPERATOR), cluster))
    spec = with_domains(build_spec("other_web" if case == "other stack" else "site_web", "0"), ["a.test"])
    spec = build_spec("site_web", "443,host=a.test,tls=auto") if case == "port option" else spec

    async def scenario() -> None:
        with nullcontext() if case in {"first", "configured"} else pytest.raises(SwarmError):
            await manager.send(SITE_OPERATOR, CREATE_SERVICE, CreateServiceRequest(spec=spec))
        found = manager.state.cluster.spec.acme.directory
        assert found == (LETS_ENCRYPT if case == "first" else acme.directory)

    run_async(scenario())


def test_redirect_is_stored_but_is_not_address_of_site(server: ControlServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(domains, "change_settings", release := AsyncMock())
    assert deploy("--setup") == 0
    assert main([*ADD, "--redirect"]) == 0
    changed = App().apply(release.call_args.args[3])
    assert (changed.hosts, changed.redirects, changed.environment) == ((), ("a.test",), {})
    assert main(["app", "domain", "rm", "a.test", "--redirect"]) == 2


@pytest.mark.parametrize(
    ("port", "domains"),
    [
        ("8080", ["a.test"]),
        ("8080,basic-auth=users", ["a.test"]),
        ("443,host=a.test,tls=auto,redirect-from=old.test", []),
    ],
)
def test_redirect_is_added_and_removed_like_domain(port: str, domains: list[str]) -> None:
    plain = build_spec("shop_web", port)
    served = with_domains(plain, domains)
    redirected = with_domains(served, domains, ["www.a.test"])
    http = find_https_port(redirected).ingress.http
    assert (http.hosts, http.redirect_from[-1]) == (("a.test",), "www.a.test")
    assert "www.a.test" in redirected.annotations.labels[DOMAINS_LABEL].split()
    assert with_domains(redirected, domains, ["www.a.test"]) == redirected
    assert (with_domains(redirected, domains), with_domains(redirected, ())) == (served, with_domains(served, ()))


@pytest.mark.parametrize(
    ("port", "reason"), [("8080", "no domain to redirect to"), ("443,host=a.test,tls=auto", "itself")]
)
def test_redirect_needs_another_domain(port: str, reason: str) -> None:
    with pytest.raises(FailedPrecondition, match=reason):
        with_domains(build_spec("shop_web", port), (), ["a.test"])
