"""Tests that swarmctl interprets a stack file in the same way as the Docker CLI, which parses the file itself."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.kit.model.ids import ConfigId, NetworkId, SecretId
from swarmbus.kit.model.security.secret_fingerprints import without_fingerprints
from swarmbus.kit.model.specs import Annotations, ConfigReference, SecretReference, ServiceSpec
from swarmbus.kit.model.workloads.spec_equivalence import with_default_timings
from swarmbus.spec.field_differences import diff_specs
from swarmbus.spec.stack.file import parse_stack_files
from swarmbus.spec.stack.local_files import LOCAL_FILES
from swarmbus.spec.stack.network_drivers import select_network_drivers
from tests.support.components.web_harness import WebHarness
from tests.support.nodes.swarm import run_swarmctl
from tests.support.simulated.overlay_nodes import enable_overlays

FILE = """
version: "3.9"
x-base: &base {image: "nginx:1", tty: true}
services:
  full:
    <<: *base
    image: nginx:2
    entrypoint: /bin/run
    command: serve --name "two words"
    environment: {A: 1, B: "yes", C: 1.5}
    env_file: some.env
    labels: [x=y]
    hostname: h
    user: "1000"
    working_dir: /w
    stdin_open: true
    read_only: true
    init: true
    stop_signal: SIGINT
    stop_grace_period: 1m30s
    cap_add: [NET_ADMIN]
    cap_drop: [ALL]
    dns: 1.1.1.1
    dns_search: [a.org]
    extra_hosts: ["a:1.2.3.4", "b:::1"]
    sysctls: {net.core.somaxconn: 1024}
    ulimits: {nproc: 5, nofile: {soft: 1, hard: 2}}
    healthcheck: {test: curl x, interval: 1m, timeout: 5s, retries: 4, start_period: 3s}
    logging: {driver: syslog, options: {tag: x}}
    ports: ["80:80", "90-91:90-91/udp", {target: 5, published: 6, mode: host}]
    volumes:
      - data:/data
      - /srv:/srv:ro
      - {type: tmpfs, target: /run, tmpfs: {size: 1048576}}
      - {type: volume, source: nfs, target: /nfs, volume: {nocopy: true}}
    secrets: [pw, {source: pw, target: other, uid: "5", gid: "6", mode: 0400}]
    configs: [site, {source: site, target: /etc/x, mode: 0440}]
    networks: {back: {aliases: [also]}}
    deploy:
      replicas: 3
      labels: {tier: front}
      endpoint_mode: vip
      resources:
        limits: {cpus: "0.5", memory: 64M, pids: 12}
        reservations: {cpus: "0.25", memory: 32M, generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]}
      placement: {constraints: [node.role==worker], preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 2m}
      update_config: {parallelism: 2, order: start-first, delay: 10s, monitor: 5s, failure_action: rollback, max_failure_ratio: 0.2}
      rollback_config: {parallelism: 3, order: stop-first, delay: 11s, monitor: 6s, failure_action: pause, max_failure_ratio: 0.1}
  host: {image: "nginx:1", networks: [host]}
  joined: {image: "nginx:1", networks: [wide, narrow]}
  everywhere: {image: "nginx:1", deploy: {mode: global}}
  unchecked: {image: "nginx:1", healthcheck: {disable: true}}
  job: {image: "nginx:1", deploy: {mode: replicated-job, replicas: 4}}
  everywhere-once: {image: "nginx:1", deploy: {mode: global-job}}
volumes:
  data:
  nfs: {driver: local, driver_opts: {type: nfs}, labels: {a: b}}
networks:
  back: {driver: bridge, internal: true, driver_opts: {a: b}, ipam: {config: [{subnet: 10.5.0.0/24}]}, labels: {l: m}}
  host: {external: true, name: host}
  wide: {driver: overlay, attachable: true, driver_opts: {encrypted: "true"}}
  narrow: {driver_opts: {com.docker.network.bridge.name: br0}}
secrets: {pw: {file: some.env, labels: {s: t}}, kept: {driver: vault, driver_opts: {path: a/b}}}
configs: {site: {file: some.env, template_driver: golang}}
"""
MERGED = {
    "replicas": ("deploy: {replicas: 3}", "deploy: "),
    "variables": ("environment: {A: '1', B: '2'}", "environment: {A: , C: '3'}"),
    "labels": ("labels: {A: '1', B: '2'}", "labels: {A: , C: '3'}"),
    "log-driver": ("logging: {driver: a, options: {x: '1'}}", "logging: {driver: b}"),
    "log-options": ("logging: {driver: a, options: {x: '1'}}", "logging: {options: {y: '2'}}"),
    "log-both": ("logging: {options: {x: '1'}}", "logging: {driver: b, options: {y: '2'}}"),
    "hosts": ("extra_hosts: ['a:1.1.1.1']", "extra_hosts: ['a:2.2.2.2']"),
    "paths": ("volumes: [./here:/a, data:/c]", "volumes: [./up:/c, ./there:/d]"),
    "files": ("env_file: ./some.env", "tty: true"),
    "networks": ("networks: [back]", "networks: {front: {aliases: [a]}}"),
    "ulimits": ("ulimits: {nproc: 5}", "ulimits: {nproc: {soft: 1, hard: 2}}"),
    "command": ("command: run one", "command: run 'two  words'"),
    "comments": ("command: |\n      sh -c 'a # b' x#y # left out\n      and # this\n      \\# \"#\"", "tty: true"),
}
"""A service's keys in a base file, and in an override file that is merged over it."""
MERGED_TOP = "networks: {back: , front: }\nvolumes: {data: }\n"
_JOB = re.compile(r"^.*\bmode: \S+-job.*\n", re.MULTILINE)
DOCKER_ONLY_LABELS = ("com.docker.stack.image", "com.docker.stack.namespace")
"""Labels that only the Docker CLI adds to containers and volumes."""


def stack_file() -> str:
    """Return the stack file, without jobs if the installed Docker CLI (as in Debian 12) doesn't support them."""
    version = subprocess.run(["docker", "--version"], capture_output=True, text=True, check=True).stdout
    return _JOB.sub("", FILE) if " 20." in version else FILE


def normalize(spec: ServiceSpec) -> ServiceSpec:
    """Normalize a spec by removing IDs and the differences in order and notation between the two tools."""
    container = spec.task.container

    def own(labels: dict[str, str]) -> dict[str, str]:
        return {key: value for key, value in labels.items() if key not in DOCKER_ONLY_LABELS}

    hosts = (line.split(" ")[::-1] if " " in line else line.split(":", 1) for line in container.hosts)
    made = replace(
        container,
        labels=own(container.labels),
        env=tuple(sorted(container.env)),
        hosts=tuple(" ".join(each) for each in hosts),
        ulimits=tuple(sorted(container.ulimits, key=lambda each: each.name)),
        mounts=tuple(replace(each, labels=own(each.labels), create_mountpoint=False) for each in container.mounts),
        secrets=tuple(sorted((_secret(each) for each in container.secrets), key=lambda each: each.target.name)),
        configs=tuple(sorted((_config(each) for each in container.configs), key=str)),
        health_check=container.health_check and with_default_timings(container.health_check),
    )
    task = replace(
        spec.task,
        container=made,
        networks=tuple(replace(each, target=NetworkId("")) for each in spec.task.networks),
    )
    ports = tuple(sorted(spec.endpoint.ports, key=lambda port: port.target_port))
    annotations = Annotations(name=spec.annotations.name, labels=own(spec.annotations.labels))
    endpoint = replace(spec.endpoint, ports=ports)
    return replace(spec, annotations=annotations, task=task, endpoint=endpoint, spelled_out=())


def _secret(used: SecretReference) -> SecretReference:
    return replace(used, secret_id=SecretId(""))


def _config(used: ConfigReference) -> ConfigReference:
    assert used.target is not None
    return replace(used, config_id=ConfigId(""), target=replace(used.target, name=used.target.name.strip("/")))


@pytest.mark.skipif(shutil.which("docker") is None, reason="the docker command is not installed (docker.io)")
@pytest.mark.parametrize("driver", ["overlay", ""])
def test_docker_and_swarmctl_produce_same_specs_from_stack_file(tmp_path: Path, driver: str) -> None:
    (tmp_path / "some.env").write_text("FROM=file\n")
    file = tmp_path / "stack.yaml"
    text = stack_file()
    file.write_text(text)
    web = WebHarness(tmp_path)
    if driver:
        enable_overlays(web.server, "beta")
    try:
        done = web.docker("stack", "deploy", "--resolve-image", "never", "-c", str(file), "app")
        assert done.returncode == 0, done.stderr
        going_over = run_swarmctl("-s", str(tmp_path / "control.sock"), "stack", "plan", "-c", str(file), "app")
        assert "nothing to do" in going_over.stdout, going_over.stdout + going_over.stderr
        state = web.server.state
        services = {each.spec.annotations.name: normalize(each.spec) for each in state.services.values()}
        networks = {each.spec.annotations.name: each.spec for each in state.networks.values()}
        specs = [each.spec for each in state.secrets.values()] + [each.spec for each in state.configs.values()]
        payloads = {
            each.annotations.name: (without_fingerprints(each.annotations.labels), each.templating) for each in specs
        }
        drivers = {each.spec.annotations.name: each.spec.driver for each in state.secrets.values()}
    finally:
        web.close()
    read = parse_stack_files([(str(file), text)], "app", {}, reader=LOCAL_FILES)
    for each in read.services:
        assert not diff_specs(services.pop(each.annotations.name), normalize(each))
    assert not services
    ours = select_network_drivers(read.networks, tuple(state.nodes.values()))
    assert {each.name: each.spec for each in ours if each.spec is not None} == networks
    assert {name: spec.driver.name for name, spec in networks.items()} == {
        "app_back": "bridge",
        "app_default": driver,
        "app_narrow": "",
        "app_wide": driver,
    }
    assert {each.name: (each.labels, each.templating) for each in read.payloads} == payloads
    assert {each.name: each.driver for each in read.payloads if each.noun == "secret"} == drivers


@pytest.mark.skipif(shutil.which("docker") is None, reason="the docker command is not installed (docker.io)")
def test_docker_and_swarmctl_merge_files_identically(tmp_path: Path) -> None:
    files = []
    for number, folder in enumerate(("base", "over")):
        file = tmp_path / folder / "stack.yaml"
        file.parent.mkdir()
        (file.parent / "some.env").write_text(f"FROM={folder}\n")
        services = "".join(f"  {name}:\n    image: x\n    {keys[number]}\n" for name, keys in MERGED.items())
        file.write_text(f'version: "3.9"\nservices:\n{services}{MERGED_TOP}')
        files.append((str(file), file.read_text()))
    command = ["docker", "stack", "config", *(f"--compose-file={name}" for name, _ in files)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if "unknown flag" in done.stderr:
        pytest.skip("this docker command cannot show merged files")
    assert done.returncode == 0, done.stderr
    theirs = {
        each.annotations.name: normalize(each)
        for each in parse_stack_files([(files[0][0], done.stdout)], "s", {}, reader=LOCAL_FILES).services
    }
    for each in parse_stack_files(files, "s", {}, reader=LOCAL_FILES).services:
        assert not diff_specs(theirs.pop(each.annotations.name), normalize(each))
    assert not theirs
