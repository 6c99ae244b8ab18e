"""Tests that a fully specified service is equivalent in flags, a stack file, and Docker's JSON, and round-trips.

The Docker JSON was accepted and returned by a real engine (tests/golden/docker/answers.json).
"""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from swarmbus.cli.framework.parser import CommandParser
from swarmbus.cli.subcommands.service_flags import add_service_create_flags
from swarmbus.kit.model.specs import Annotations, ServiceSpec
from swarmbus.kit.model.syntax.hostname import format_hosts_entry
from swarmbus.kit.model.workloads.spec_equivalence import is_same_work, with_default_timings
from swarmbus.spec.docker.from_docker import parse_service_spec
from swarmbus.spec.docker.to_docker import service_spec
from swarmbus.spec.flags.service import build_spec_from_create_flags
from swarmbus.spec.stack.file import parse_stack_files
from tests.support.clients.docker_calls import EVERYTHING

FLAGS = (
    "--replicas",
    "0",
    "--label",
    "c=d",
    "--container-label",
    "a=b",
    "--entrypoint",
    "/bin/run",
    "--hostname",
    "h",
    "--env",
    "A=1",
    "--workdir",
    "/srv",
    "--user", "me", "--group", "video", "--tty", "--open-stdin", "--read-only", "--init", "--stop-signal", "SIGINT",
    "--stop-grace-period",
    "7.5s",
    "--isolation",
    "default",
    "--host",
    "db:10.0.0.1",
    "--dns",
    "10.0.0.53",
    "--dns-search",
    "a.org",
    "--dns-option",
    "ndots:2",
    "--sysctl",
    "net.core.somaxconn=9",
    "--cap-add",
    "CAP_KILL",
    "--cap-drop",
    "CAP_CHOWN",
    "--ulimit", "nofile=1:2", "--security-opt", "label=user:u", "--security-opt", "label=role:r",
    "--security-opt", "label=type:t", "--security-opt", "label=level:s0",
    "--mount", "type=bind,source=/a,target=/b,readonly,consistency=cached,bind-propagation=rslave,bind-nonrecursive",
    "--mount", "type=volume,source=v,target=/c,volume-nocopy,volume-label=x=y,volume-driver=local,volume-opt=type=tmpfs",
    "--mount", "type=tmpfs,target=/d,tmpfs-size=4096,tmpfs-mode=1777",
    "--health-cmd", "true", "--health-interval", "5s", "--health-timeout", "2s", "--health-start-period", "3s",
    "--health-retries",
    "4",
    "--limit-cpu",
    "0.5",
    "--limit-memory",
    "64m",
    "--limit-pids",
    "9",
    "--reserve-cpu",
    "0.25",
    "--reserve-memory",
    "32m",
    "--generic-resource",
    "fpga=2",
    "--restart-condition",
    "on-failure",
    "--restart-delay",
    "1s",
    "--restart-max-attempts", "5", "--restart-window", "9s", "--constraint", "node.role==worker",
    "--placement-pref",
    "spread=node.labels.z",
    "--replicas-max-per-node",
    "2",
    "--log-driver",
    "json-file",
    "--log-opt",
    "tag=x",
    "--update-parallelism",
    "2",
    "--update-delay",
    "1.5s",
    "--update-failure-action",
    "rollback",
    "--update-monitor",
    "2s",
    "--update-max-failure-ratio", "0.25", "--update-order", "start-first", "--rollback-parallelism", "3",
    "--rollback-delay", "1s", "--rollback-failure-action", "continue", "--rollback-order", "start-first",
)  # fmt: skip  # related arguments share a line
STACK = """
services:
  everything:
    image: {image}
    labels: {{a: b}}
    entrypoint: [/bin/run]
    command: [-x]
    hostname: h
    environment: [A=1]
    working_dir: /srv
    user: me
    group_add: [video]
    tty: true
    stdin_open: true
    read_only: true
    init: true
    stop_signal: SIGINT
    stop_grace_period: 7.5s
    isolation: default
    extra_hosts: {{db: 10.0.0.1}}
    dns: 10.0.0.53
    dns_search: a.org
    dns_opt: ["ndots:2"]
    sysctls: {{net.core.somaxconn: 9}}
    cap_add: [KILL]
    cap_drop: [CAP_CHOWN]
    ulimits: {{nofile: {{soft: 1, hard: 2}}}}
    security_opt: ["label:user:u", "label:role:r", "label:type:t", "label:level:s0"]
    volumes:
      - type: bind
        source: /a
        target: /b
        read_only: true
        consistency: cached
        bind: {{propagation: rslave, recursive: disabled}}
      - {{type: volume, source: v, target: /c, volume: {{nocopy: true}}}}
      - {{type: tmpfs, target: /d, tmpfs: {{size: 4096, mode: 0o1777}}}}
    healthcheck: {{test: [CMD, "true"], interval: 5s, timeout: 2s, start_period: 3s, retries: 4}}
    logging: {{driver: json-file, options: {{tag: x}}}}
    platform: linux/amd64
    deploy:
      replicas: 0
      labels: {{c: d}}
      resources:
        limits: {{cpus: 0.5, memory: 64m, pids: 9}}
        reservations:
          cpus: 0.25
          memory: 32m
          generic_resources: [{{discrete_resource_spec: {{kind: fpga, value: 2}}}}]
      restart_policy: {{condition: on-failure, delay: 1s, max_attempts: 5, window: 9s}}
      placement:
        constraints: [node.role==worker]
        preferences: [{{spread: node.labels.z}}]
        max_replicas_per_node: 2
      update_config:
        {{parallelism: 2, delay: 1.5s, failure_action: rollback, monitor: 2s, max_failure_ratio: 0.25, order: start-first}}
      rollback_config: {{parallelism: 3, delay: 1s, failure_action: continue, order: start-first}}
volumes:
  v: {{name: v, driver: local, driver_opts: {{type: tmpfs}}, labels: {{x: y}}}}
"""
IMAGE = EVERYTHING["TaskTemplate"]["ContainerSpec"]["Image"]


def in_docker() -> ServiceSpec:
    return parse_service_spec(EVERYTHING, None)


def in_flags() -> ServiceSpec:
    parser = CommandParser("create", "")
    add_service_create_flags(parser)
    flags = parser.read(["--name", "everything", *FLAGS])
    flags.words, flags.dashed = [IMAGE, "-x"], None
    return build_spec_from_create_flags(flags)


def in_a_stack_file() -> ServiceSpec:
    (spec,) = parse_stack_files([("stack.yaml", STACK.format(image=IMAGE))], "s", {}).services
    return spec


def normalized(spec: ServiceSpec) -> ServiceSpec:
    """Remove the differences between formats: stack names, platforms, forced updates, shell-form health checks, and the
    order of name and address in host entries.
    """
    labels = {key: value for key, value in spec.annotations.labels.items() if "." not in key}
    placement, container = replace(spec.task.placement, platforms=()), spec.task.container
    assert container.health_check is not None
    check = replace(with_default_timings(container.health_check), test=("CMD", container.health_check.test[-1]))
    container = replace(container, hosts=tuple(map(format_hosts_entry, container.hosts)), health_check=check)
    task = replace(spec.task, container=container, networks=(), placement=placement, force_update=0)
    return replace(spec, annotations=Annotations(name="everything", labels=labels), task=task, spelled_out=())


@pytest.mark.parametrize("build_spec", [in_flags, in_a_stack_file])
def test_full_spec_is_equivalent_in_all_formats(build_spec: Callable[[], ServiceSpec]) -> None:
    assert normalized(build_spec()) == normalized(in_docker())


@pytest.mark.parametrize("build_spec", [in_docker, in_flags, in_a_stack_file])
def test_full_spec_round_trips_through_docker_json_without_replacing_tasks(
    build_spec: Callable[[], ServiceSpec],
) -> None:
    spec = build_spec()
    back = parse_service_spec(json.loads(json.dumps(service_spec(spec, defaults=False))), None)
    assert is_same_work(spec, back)
    assert normalized(back) == normalized(spec)
