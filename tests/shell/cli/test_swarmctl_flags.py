"""Tests the swarmctl flags for spec fields that no other test covers, and ``--filter`` on every list."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.error_mapping import exit_code_for_error
from swarmbus.cli.framework.exit_codes import CommandExitCode
from swarmbus.cli.swarmctl import main
from swarmbus.dispatcher.core.local_volumes.affinity import build_unknown_node
from swarmbus.kit.errors import Details, Unavailable
from swarmbus.kit.model.cluster_specs import SchedulingConfig
from swarmbus.kit.model.objects import Service
from swarmbus.kit.model.specs import Replicated
from swarmbus.kit.model.states import PlacementStrategy, Role
from swarmbus.kit.state.transaction import build_update_op
from swarmbus.kit.state.transaction import create as create_op
from tests.support.fakes.control_server import ControlServer, ServedSocket
from tests.support.paths import ROOT

Text = pytest.CaptureFixture[str]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ControlServer]:
    control_socket = ServedSocket(tmp_path / "control.sock")
    monkeypatch.setenv("SWARM_SOCKET", control_socket.path)
    yield control_socket.server
    control_socket.close()


def service(server: ControlServer, name: str) -> Service:
    return next(each for each in server.state.services.values() if each.spec.annotations.name == name)


def create(name: str, *flags: str) -> None:
    assert main(["service", "create", "-d", "--name", name, *flags, "nginx"]) == 0


def test_placement_device_and_security_flags_are_set_and_removed(served: ControlServer) -> None:
    create(
        "web",
        "--placement-strategy", "pack", "--priority", "-5", "--affinity", "cache", "--anti-affinity", "web",
        "--rebalance", "--device", "/dev/fuse", "--security-opt", "apparmor=web", "--security-opt", "label=disable",
    )  # fmt: skip  # related arguments share a line
    spec = service(served, "web").spec
    assert (spec.task.placement.strategy, spec.task.placement.priority) == (PlacementStrategy.PACK, -5)
    assert (spec.task.placement.affinity, spec.task.placement.anti_affinity) == (("cache",), ("web",))
    assert (spec.rebalance, spec.task.container.devices) == (True, ("/dev/fuse",))
    privileges = spec.task.container.privileges
    assert (privileges.apparmor_mode, privileges.selinux_disable) == ("web", True)
    taken = ["--affinity-rm", "cache", "--device-rm", "/dev/fuse", "--rebalance=false", "--args", "sleep 5"]
    assert main(["service", "update", "-d", *taken, "web"]) == 0
    spec = service(served, "web").spec
    assert (spec.task.placement.affinity, spec.task.container.devices, spec.rebalance) == ((), (), False)
    assert spec.task.container.args == ("sleep", "5")


def test_boolean_flag_does_not_consume_next_argument(served: ControlServer) -> None:
    create("web", "--tty", "--env", "A=1")
    container = service(served, "web").spec.task.container
    assert (container.image, container.tty, container.env) == ("nginx", True, ("A=1",))
    assert main(["service", "update", "-d", "--init", "--tty=false", "web"]) == 0
    container = service(served, "web").spec.task.container
    assert (container.init, container.tty) == (True, False)


def test_invalid_flag_values_are_reported_together(served: ControlServer, capsys: Text) -> None:
    args = ["--placement-strategy", "best", "--security-opt", "seccomp=nowhere.json", "--security-opt", "selinux=1"]
    assert main(["service", "create", "--name", "web", *args, "nginx"]) == CommandExitCode.USAGE
    stderr = capsys.readouterr().err
    assert "found 3 errors" in stderr
    assert not served.state.services


def test_registry_credentials_are_sent_only_with_registry_auth_flag(
    served: ControlServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "config.json").write_text('{"auths": {"ghcr.io": {"identitytoken": "t"}}}')
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    for flags in ([], ["--with-registry-auth"]):
        assert main(["service", "create", "-d", "--name", f"web{len(flags)}", *flags, "ghcr.io/a/b"]) == 0
    assert not service(served, "web0").spec.task.container.registry_auth
    assert service(served, "web1").spec.task.container.registry_auth


def test_service_rollback_subcommand_restores_previous_spec(served: ControlServer) -> None:
    create("web")
    assert main(["service", "scale", "-d", "web=4"]) == 0
    assert main(["service", "rollback", "-d", "web"]) == 0
    assert service(served, "web").spec.mode == Replicated(replicas=1)


def test_node_update_sets_role_and_node_ps_lists_tasks(served: ControlServer, capsys: Text) -> None:
    assert main(["node", "update", "--role", "manager", "beta"]) == 0
    beta = next(node for node in served.state.nodes.values() if node.description.hostname == "beta")
    assert beta.spec.desired_role is Role.MANAGER
    assert main(["service", "create", "--name", "web", "--stable", "0", "--replicas", "2", "nginx"]) == 0
    capsys.readouterr()
    assert main(["node", "ps", "beta", "--format", "{{.Name}}"]) == 0
    of_beta = capsys.readouterr().out.split()
    assert main(["node", "ps", "--format", "{{.Name}}"]) == 0
    assert sorted([*of_beta, *capsys.readouterr().out.split()]) == ["web.1", "web.2"]


def listed(capsys: Text, *args: str) -> list[str]:
    capsys.readouterr()
    assert main([*args]) == 0
    return capsys.readouterr().out.split()


def test_every_list_supports_filter(served: ControlServer, capsys: Text, tmp_path: Path) -> None:
    create("web", "--label", "tier=front")
    create("webhook", "--mode", "global")
    create("cache", "--label", "tier=back")
    names = ("--format", "{{.Name}}")
    assert listed(capsys, "service", "ls", *names, "--filter", "name=web") == ["web", "webhook"]
    assert listed(capsys, "service", "ls", *names, "--filter", "label=tier") == ["cache", "web"]
    assert listed(capsys, "service", "ls", *names, "--filter", "label=tier=back") == ["cache"]
    assert listed(capsys, "service", "ls", *names, "--filter", "name=web", "--filter", "mode=global") == ["webhook"]
    assert listed(capsys, "node", "ls", "--format", "{{.Hostname}}", "--filter", "name=be") == ["beta"]
    assert listed(capsys, "task", "ls", "-a", "-q", "--filter", "name=nothing") == []
    (tmp_path / "data").write_text("x")
    for kind in ("secret", "config"):
        for name in ("one", "two"):
            assert main([kind, "create", "-l", f"is={name}", name, str(tmp_path / "data")]) == 0
        assert listed(capsys, kind, "ls", *names, "--filter", "label=is=two") == ["two"]
    assert json.loads("".join(listed(capsys, "service", "ls", "--json", "--filter", "name=x"))) == []


def test_network_and_volume_name_filters_match_substrings(served: ControlServer, capsys: Text) -> None:
    for kind in ("network", "volume"):
        for name in ("shop_front", "front", "back"):
            driver = ["--driver", "nas"] if kind == "volume" else []
            assert main([kind, "create", *driver, name]) == 0
        capsys.readouterr()
        assert main([kind, "ls", "--filter", "name=front", "--format", "{{.Name}}"]) == 0
        assert sorted(capsys.readouterr().out.split()) == ["front", "shop_front"]


def test_env_file_error_names_line(served: ControlServer, tmp_path: Path, capsys: Text) -> None:
    file = tmp_path / "app.env"
    file.write_text("# ours\nGOOD=1\nexport BAD=1\n")
    assert main(["service", "create", "--name", "web", "--env-file", str(file), "nginx"]) == CommandExitCode.USAGE
    assert f"{file}:3: must have the form NAME=value" in capsys.readouterr().err


def test_publish_accepts_port_ranges_and_repeated_flags(served: ControlServer) -> None:
    create("web", "--publish", "8080-8082:80-82", "--publish", "9090:80")
    create("web2", "--publish", "80")
    ports = service(served, "web").spec.endpoint.ports
    assert [(port.published_port, port.target_port) for port in ports] == [
        (8080, 80),
        (8081, 81),
        (8082, 82),
        (9090, 80),
    ]


@pytest.mark.parametrize(
    ("options", "secret"),
    [
        ("host=b.example.test,allow=10.0.0.0/8", "web.tls"),
        ("host=c.example.test,host=B.example.test", "web.tls"),
        ("host=b.example.test,tls-secret=other", "other"),
        ("host=c.example.test", ""),
    ],
)
def test_publish_add_keeps_certificate_of_host(served: ControlServer, options: str, secret: str) -> None:
    port = "published=443,target=8000,tls=auto"
    create("web", "--publish", f"{port},host=b.example.test,tls-secret=web.tls")
    assert main(["service", "update", "-d", "--publish-add", f"{port},{options}", "web"]) == 0
    assert [each.ingress.tls_secret for each in service(served, "web").spec.endpoint.ports] == [secret]


def test_publish_add_keeps_other_ports(served: ControlServer) -> None:
    create("web", "--publish", "8080:80", "--publish", "8081:81")

    def after(*flags: str) -> list[tuple[int, int, bool]]:
        assert main(["service", "update", "-d", *flags, "web"]) == 0
        ports = service(served, "web").spec.endpoint.ports
        return [(each.published_port, each.target_port, each.ingress.http is not None) for each in ports]

    plain, other = (8080, 80, False), (8081, 81, False)
    assert after("--publish-add", "7070:80") == [plain, other, (7070, 80, False)]
    assert after("--publish-add", "published=7070,target=80,http") == [plain, other, (7070, 80, True)]
    assert after("--publish-rm", "80", "--publish-add", "9090:80") == [other, (9090, 80, False)]


def test_secret_can_have_multiple_targets_but_duplicate_mount_target_is_rejected(
    served: ControlServer, capsys: Text, tmp_path: Path
) -> None:
    (tmp_path / "key").write_text("x")
    assert main(["secret", "create", "key", str(tmp_path / "key")]) == 0
    create("web", "--secret", "key", "--secret", "source=key,target=other")
    assert main(["service", "update", "-d", "--secret-add", "source=key,target=other,mode=0400", "web"]) == 0
    secrets = service(served, "web").spec.task.container.secrets
    assert [(each.target.name, each.target.mode) for each in secrets] == [("key", 0o444), ("other", 0o400)]
    mounts = [arg for name in "ab" for arg in ("--mount", f"type=volume,source={name},target=/data")]
    assert main(["service", "create", "-d", "--name", "x", *mounts, "nginx"]) == CommandExitCode.USAGE
    assert "--mount: has a duplicate target" in capsys.readouterr().err


def test_short_flags_can_be_combined(served: ControlServer) -> None:
    assert main(["service", "create", "--name", "web", "-dtp", "8080:80", "nginx", "-dp"]) == 0
    assert main(["service", "create", "--name", "more", "-dtp8081:81", "nginx"]) == 0
    spec = service(served, "web").spec
    assert (spec.task.container.tty, spec.task.container.args) == (True, ("-dp",))
    assert [port.published_port for port in spec.endpoint.ports] == [8080]
    assert service(served, "more").spec.endpoint.ports[0].target_port == 81


def test_invalid_filter_is_rejected(served: ControlServer, capsys: Text) -> None:
    assert main(["service", "ls", "--filter", "nmae=web"]) == CommandExitCode.USAGE
    assert "did you mean name?" in capsys.readouterr().err
    assert main(["service", "ls", "--filter", "web"]) == CommandExitCode.USAGE
    assert "keys are id, name, label, mode" in capsys.readouterr().err


def test_cluster_update_sets_scheduling_options(served: ControlServer, capsys: Text) -> None:
    args = [
        "--max-evictions",
        "3",
        "--rebalance-parallelism",
        "2",
        "--rebalance-interval",
        "30s",
        "--cpu-overcommit",
        "1.5",
    ]
    assert main(["cluster", "update", *args, "--snapshot-interval", "500", "--ingress-encrypted", "false"]) == 0
    cluster = served.state.cluster
    assert cluster is not None
    assert cluster.spec.scheduling == SchedulingConfig(
        evictions_max=3, moves_max=2, moves_interval_s=30, cpu_overcommit=1.5
    )
    assert (cluster.spec.raft.snapshot_interval, cluster.spec.ingress.encrypted) == (500, False)
    capsys.readouterr()
    assert main(["cluster", "inspect"]) == 0
    assert "2 at a time, every 30s" in capsys.readouterr().out
    assert main(["cluster", "update", "--cpu-overcommit", "much"]) == CommandExitCode.USAGE


def test_network_create_supports_aux_address_and_config_from(served: ControlServer) -> None:
    first = ("--subnet", "10.9.0.0/24", "--aux-address", "router=10.9.0.2", "--internal", "-o", "mtu=1400")
    assert main(["network", "create", *first, "front"]) == 0
    assert main(["network", "create", "--config-from", "front", "--attachable", "back"]) == 0
    front, back = sorted(served.state.networks.values(), key=lambda each: each.spec.annotations.name, reverse=True)
    assert front.spec.ipam[0].reserved == {"router": "10.9.0.2"}
    assert (back.spec.internal, back.spec.attachable, back.spec.driver.options) == (True, True, {"mtu": "1400"})
    assert back.spec.ipam == (), "two networks never share a subnet"


def test_aux_address_must_be_in_subnet(served: ControlServer, capsys: Text) -> None:
    assert (
        main(["network", "create", "--subnet", "10.9.0.0/24", "--aux-address", "a=10.8.0.2", "x"])
        == CommandExitCode.USAGE
    )
    assert "--aux-address: is not in any subnet" in capsys.readouterr().err


def test_network_rm_force_ignores_missing_network(served: ControlServer) -> None:
    assert main(["network", "rm", "gone"]) == CommandExitCode.NOT_FOUND
    assert main(["network", "rm", "-f", "gone"]) == 0


def test_join_token_is_shown_with_join_command(served: ControlServer, capsys: Text) -> None:
    assert main(["cluster", "join-token", "worker"]) == 0
    output = capsys.readouterr().out
    assert served.state.cluster is not None
    tokens = served.state.cluster.root_ca.join_tokens
    assert f"--join-token {tokens.worker}" in output
    assert main(["cluster", "join-token", "-q", "manager"]) == 0
    assert capsys.readouterr().out == f"{tokens.manager}\n"
    assert main(["cluster", "join-token", "-q", "--rotate", "worker"]) == 0
    assert capsys.readouterr().out.strip() not in {tokens.worker, tokens.manager, ""}


def test_volume_create_accepts_docker_cluster_volume_flags(served: ControlServer, capsys: Text) -> None:
    assert main(["secret", "create", "key", __file__]) == 0
    flags = ["--required-bytes", "1GiB", "--limit-bytes", "2GiB", "--type", "block", "--secret", "login=key"]
    topology = ["--topology-required", "region=r1,rack=7", "--topology-preferred", "rack=7", "--availability", "pause"]
    assert main(["volume", "create", "-d", "nas", *flags, *topology, "data"]) == 0
    spec = next(iter(served.state.volumes.values())).spec
    assert (spec.capacity.required_bytes, spec.capacity.limit_bytes, spec.access_mode.block) == (2**30, 2**31, True)
    assert spec.accessibility.requisite[0].segments == {"region": "r1", "rack": "7"}
    assert (spec.secrets[0].key, spec.availability) == ("login", "pause")


@pytest.mark.parametrize(
    ("args", "locked"),
    [
        (["--autolock"], True),
        (["--autolock", "default"], True),
        (["--autolock", "true"], True),
        (["--autolock=true"], True),
        (["default", "--autolock", "false"], False),
        (["--autolock=false", "default"], False),
    ],
)
def test_autolock_flag_works_with_or_without_docker_style_value(
    served: ControlServer, args: list[str], locked: bool
) -> None:
    assert main(["cluster", "update", *args]) == 0
    cluster = served.state.cluster
    assert cluster is not None
    assert cluster.spec.auto_lock_managers is locked


def test_unlock_key_can_be_rotated_with_cluster_update_or_cluster_unlock_key(
    served: ControlServer, capsys: Text
) -> None:
    assert main(["cluster", "update", "--autolock"]) == 0
    capsys.readouterr()
    assert main(["cluster", "unlock-key", "default"]) == 0
    assert main(["cluster", "update", "--rotate-unlock-key"]) == 0
    assert main(["cluster", "unlock-key", "--rotate"]) == 0
    assert capsys.readouterr().out.split() == ["SWMKEY-1-1", "SWMKEY-1-2", "SWMKEY-1-3"]


def test_no_resolve_flag_is_accepted_before_any_command(served: ControlServer, capsys: Text) -> None:
    create("web")
    for args in (["-n", "service", "ps", "web"], ["-n", "node", "ls"], ["service", "ps", "-n", "web"]):
        assert main(args) == 0
    assert " beta " not in capsys.readouterr().out.partition("HOSTNAME")[0]


@pytest.mark.parametrize("args", [["key", "{}"], ["key", "-f", "{}"], ["--file", "{}", "key"]])
def test_secret_create_accepts_file_as_argument_or_flag(served: ControlServer, tmp_path: Path, args: list[str]) -> None:
    file = tmp_path / "key.txt"
    file.write_text("hush")
    assert main(["secret", "create", *(arg.format(file) for arg in args)]) == 0
    assert [secret.spec.data for secret in served.state.secrets.values()] == [b"hush"]


def test_unreadable_backup_gives_one_line_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Text) -> None:
    monkeypatch.setenv("SWARMBUS_BACKUP_PASSPHRASE", "correct horse battery staple")
    (tmp_path / "notes.txt").write_text("no backup at all")
    assert main(["backup", "verify", str(tmp_path / "notes.txt")]) == CommandExitCode.FAILED
    assert capsys.readouterr().err == "error: the file is not a cluster backup\n"


PASSPHRASE = "correct horse"


@pytest.mark.parametrize(
    ("content", "outcome"),
    [
        (PASSPHRASE.encode("utf-8-sig"), CommandExitCode.OK),
        (f"{PASSPHRASE}\r\nsecond line".encode("utf-16"), CommandExitCode.OK),
        ("geheim äö".encode("latin-1"), CommandExitCode.USAGE),
        (b"wrong horse", CommandExitCode.FAILED),
    ],
)
def test_passphrase_file_accepts_common_file_formats(
    tmp_path: Path, capsys: Text, content: bytes, outcome: CommandExitCode
) -> None:
    (tmp_path / "words").write_bytes(content)
    sample = ROOT / "tests" / "samples" / "0.1.0" / "swarm.backup"
    assert main(["backup", "verify", "--passphrase-file", str(tmp_path / "words"), str(sample)]) == outcome
    assert (
        len(capsys.readouterr().err.splitlines())
        == {CommandExitCode.OK: 0, CommandExitCode.USAGE: 2, CommandExitCode.FAILED: 1}[outcome]
    )


@pytest.mark.parametrize(("kind", "size"), [("secret", 511_999), ("config", 1_023_999)])
def test_oversized_secret_or_config_is_rejected_before_sending(
    served: ControlServer, tmp_path: Path, capsys: Text, kind: str, size: int
) -> None:
    file = tmp_path / "data"
    file.write_bytes(b"x")
    assert main([kind, "create", "fits", str(file)]) == 0
    file.write_bytes(b"x" * 5_000_000)
    for args in (["create", "large"], ["rotate", "fits"]):
        assert main([kind, *args, str(file)]) == CommandExitCode.USAGE
        assert f"must be 1 to {size} bytes" in capsys.readouterr().err


def test_registry_credentials_are_not_displayed(served: ControlServer, capsys: Text) -> None:
    create("web")
    web = service(served, "web")
    container = replace(web.spec.task.container, registry_auth="hush")
    served.commit(
        build_update_op(replace(web, spec=replace(web.spec, task=replace(web.spec.task, container=container))))
    )
    for args in (["ls", "--json"], ["inspect", "web", "--json"], ["ls", "--format", "{{json .}}"]):
        assert main(["service", *args]) == 0
        assert "hush" not in capsys.readouterr().out


def test_read_only_command_retries_during_leader_change(served: ControlServer, capsys: Text) -> None:
    create("web")
    served.fail_before["control.list_services"] = deque([Unavailable("no leader now", Details(retry_ms=1))] * 3)
    assert main(["service", "ls", "-q"]) == 0
    assert served.calls["control.list_services"] == 4
    assert service(served, "web").id in capsys.readouterr().out


def test_error_with_unknown_outcome_maps_to_timeout_exit_code() -> None:
    assert exit_code_for_error(Unavailable("lost", Details(maybe_executed=True))) is CommandExitCode.TIMED_OUT
    assert exit_code_for_error(Unavailable("no leader")) is CommandExitCode.UNAVAILABLE


def test_non_utf8_argument_is_rejected_and_quoted_in_error(served: ControlServer, capsys: Text) -> None:
    assert main(["service", "create", "--name", "x", "-d", "--env", "A=caf\udce9", "redis:7"]) == CommandExitCode.USAGE
    assert r"'A=caf\xe9' is not UTF-8" in capsys.readouterr().err
    assert not served.state.services


def test_node_update_sets_and_clears_site(served: ControlServer, capsys: Text) -> None:
    for site, expected in (("attic", (True, True)), ("none", (True, False)), ("auto", (False, False))):
        assert main(["node", "update", "beta", "--site", site]) == 0
        assert main(["node", "inspect", "beta"]) == 0
        out = capsys.readouterr().out
        assert ("swarmbus.site=" in out, "Last handshake" in out) == expected


def test_node_ls_all_omits_placeholder_for_unlocated_volumes(served: ControlServer, capsys: Text) -> None:
    served.commit(create_op(build_unknown_node(1.0)))
    assert main(["node", "ls", "--all"]) == 0
    assert "unknown" not in capsys.readouterr().out
