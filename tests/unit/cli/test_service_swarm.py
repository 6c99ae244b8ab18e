"""Tests for the service flags for secrets, configs, dependencies, schedules, and backoff."""

from __future__ import annotations

import pytest

from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.subcommands.service_flags import add_service_create_flags, add_service_update_flags
from swarmbus.kit.errors import InvalidArgument
from swarmbus.kit.model.specs import CronSchedule, Dependency, DriverConfig, FileTarget, ReplicatedJob, ServiceSpec
from swarmbus.kit.model.states import DependencyCondition, Overlap
from swarmbus.spec.flags.service import apply_update_flags, build_spec_from_create_flags
from swarmbus.spec.flags.swarm import ObjectIdsByName

KNOWN = ObjectIdsByName(secrets={"token": "id-token"}, configs={"motd": "id-motd"})


def created(*arguments: str) -> ServiceSpec:
    parser = CommandParser("create", "")
    add_service_create_flags(parser)
    flags = parser.read(["--name", "web", "--driver", "process", *arguments])
    flags.words, flags.dashed = [], ["sleep", "1"]
    return build_spec_from_create_flags(flags, KNOWN)


def updated(spec: ServiceSpec, *arguments: str) -> ServiceSpec:
    parser = CommandParser("update", "")
    add_service_update_flags(parser)
    flags = parser.read(list(arguments))
    flags.words, flags.dashed = [], None
    return apply_update_flags(spec, flags, KNOWN)


def test_secret_and_config_flags_become_file_references() -> None:
    spec = created("--secret", "token", "--config", "source=motd,target=/etc/motd,uid=5,mode=0400")
    (secret,), (config,) = spec.task.container.secrets, spec.task.container.configs
    assert (secret.secret_id, secret.secret_name, secret.target) == ("id-token", "token", FileTarget(name="token"))
    assert (config.config_id, config.target) == ("id-motd", FileTarget(name="/etc/motd", uid="5", mode=0o400))


def test_removal_flags_remove_only_named_entries() -> None:
    mounts = [f"--mount=type=volume,source=data,target=/{each}" for each in "ab"]
    spec = created(*mounts, "--secret=token", "--config=motd", "--env=A=1", "--env=B=2")
    left = updated(spec, "--mount-rm=/a", "--secret-rm=token", "--config-rm=motd", "--env-rm=A").task.container
    assert (left.mounts, left.secrets, left.configs, left.env) == (spec.task.container.mounts[1:], (), (), ("B=2",))
    assert updated(spec, "--env-add=A=3").task.container.mounts == spec.task.container.mounts


@pytest.mark.parametrize("value", ["unknown", "target=x", "source=token,colour=red", "source=token,mode=9"])
def test_missing_or_malformed_secret_is_rejected(value: str) -> None:
    with pytest.raises(InvalidArgument, match="--secret"):
        created("--secret", value)


def test_depends_on_flags_set_conditions_and_replace_entries_for_same_service() -> None:
    spec = created("--depends-on", "db:healthy", "--depends-on", "cache")
    assert spec.depends_on == (
        Dependency(service="db", condition=DependencyCondition.HEALTHY),
        Dependency(service="cache", condition=DependencyCondition.STARTED),
    )
    changed = updated(spec, "--depends-on-rm", "cache", "--depends-on-add", "db:completed_successfully")
    assert changed.depends_on == (Dependency(service="db", condition=DependencyCondition.COMPLETED),)


def test_job_schedule_survives_scaling_and_can_be_removed() -> None:
    spec = created(
        "--mode", "replicated-job", "--schedule", "30 4 * * mon-fri", "--schedule-time-zone", "Europe/Berlin",
        "--schedule-overlap", "replace", "--schedule-missed-window", "1h", "--schedule-keep", "7",
    )  # fmt: skip  # related arguments share a line
    schedule = CronSchedule(
        cron="30 4 * * mon-fri", time_zone="Europe/Berlin", overlap=Overlap.REPLACE, missed_window_s=3600, keep_last=7
    )
    assert spec.mode == ReplicatedJob(schedule=schedule)
    scaled = updated(spec, "--replicas", "3", "--restart-condition", "none").mode
    assert scaled == ReplicatedJob(max_concurrent=3, total_completions=3, schedule=schedule)
    assert updated(spec, "--schedule", "").mode == ReplicatedJob()


def test_schedule_requires_job_mode_and_valid_cron() -> None:
    with pytest.raises(InvalidArgument, match="replicated-job"):
        created("--schedule", "@hourly")
    with pytest.raises(InvalidArgument, match="five fields"):
        created("--mode", "global-job", "--schedule", "soon")


def test_restart_backoff_survives_unrelated_update() -> None:
    spec = created("--restart-backoff", "2", "--restart-delay-max", "1m", "--restart-jitter", "0.2")
    restart = updated(spec, "--restart-delay", "3s").task.restart
    assert (restart.delay_s, restart.backoff_factor, restart.delay_max_s, restart.jitter) == (3, 2, 60, 0.2)


def test_changing_log_driver_clears_its_options() -> None:
    spec = created("--driver", "docker", "--image", "x", "--log-driver", "json-file", "--log-opt", "max-size=10m")
    assert updated(spec, "--log-opt", "max-file=3").task.log_driver == DriverConfig(
        name="json-file", options={"max-size": "10m", "max-file": "3"}
    )
    assert updated(spec, "--log-driver", "journald").task.log_driver == DriverConfig(name="journald")


def test_nan_restart_backoff_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="must be at least 1"):
        created("--restart-backoff", "nan")


def test_health_check_uses_command_tcp_or_http() -> None:
    def test_of(*words: str) -> tuple[str, ...]:
        check = created(*words).task.container.health_check
        assert check is not None
        return check.test

    assert test_of("--health-cmd", "test -e up") == ("CMD-SHELL", "test -e up")
    assert test_of("--health-tcp", "web") == ("TCP", "web")
    assert test_of("--health-http", ":80/up") == ("HTTP", ":80/up")
    with pytest.raises(InvalidArgument, match="are mutually exclusive"):
        created("--health-tcp", "web", "--health-cmd", "true")


def test_unnamed_service_gets_generated_name() -> None:
    assert "_" in created("--name", "").annotations.name
