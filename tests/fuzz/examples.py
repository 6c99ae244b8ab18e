"""Example generators for the parsers in ``targets``: user input and network input, most of it nearly valid."""

from __future__ import annotations

from typing import Any

import yaml
from hypothesis import strategies as st

from swarmbus.kit.model.security.tokens import build_join_token
from tests.fuzz.values import DAMAGES, SPOILS, TEXTS, damaged, spoiled

# -- user input

TOKEN = build_join_token("0" * 50, bytes(16)).encode()
TOKENS = st.builds(damaged, st.just(TOKEN), DAMAGES).map(lambda data: data.decode(errors="replace")) | TEXTS
UNLOCK_KEYS = TEXTS | TEXTS.map("SWMKEY-1-{}".format)
ZONES = TEXTS | st.sampled_from(["Europe/Berlin", "../etc/passwd", "/", "UTC\0"])
TEMPLATE_TOKENS = (
    "{{",
    "}}",
    "{{- ",
    " -}}",
    "{{if ",
    "{{else}}",
    "{{end}}",
    "eq ",
    "index ",
    "| ",
    "(",
    ")",
    '"a"',
    " ",
    "\n",
)
TEMPLATES = st.lists(
    st.sampled_from([*TEMPLATE_TOKENS, ".Task.ID", ".Service.Labels", ".Node", "."]) | TEXTS, max_size=12
)
OPERATORS = st.sampled_from(["==", "!=", "=", "!", " == ", "=~", ""])
KEYS = st.sampled_from(
    ["node.id", "node.role", "node.ip", "node.hostname", "node.labels.a", "node.platform.os", "engine.labels.b"]
)
CONSTRAINTS = st.builds(lambda key, operator, value: f"{key}{operator}{value}", KEYS | TEXTS, OPERATORS, TEXTS)
CRONS = st.lists(st.sampled_from(["*", "*/5", "1-4", "0", "MON", "60", "1,2", "-", "/", "@daily"]) | TEXTS, max_size=6)
STACK: dict[str, Any] = {
    "name": "app",
    "services": {
        "web": {
            "image": "nginx",
            "command": ["a", "b"],
            "environment": {"A": "${B:-c}"},
            "ports": ["8080:80", {"target": 80, "published": 81, "mode": "host"}],
            "deploy": {
                "replicas": 2,
                "placement": {"constraints": ["node.role==worker"]},
                "resources": {"limits": {"cpus": "0.5", "memory": "50M"}},
                "update_config": {"parallelism": 1, "order": "start-first", "delay": "5s"},
                "restart_policy": {"condition": "on-failure"},
            },
            "healthcheck": {"test": ["CMD", "true"], "interval": "1m30s"},
            "volumes": ["data:/data:ro", {"type": "tmpfs", "target": "/t"}],
            "networks": {"back": {"aliases": ["w"]}},
            "secrets": ["key", {"source": "key", "target": "k", "mode": 288}],
            "configs": ["conf"],
            "depends_on": {"db": {"condition": "service_started"}},
        },
        "db": {"x-driver": "process", "command": "sleep 1", "profiles": ["all"]},
    },
    "volumes": {"data": {"driver_opts": {"a": "b"}}},
    "networks": {"back": {"ipam": {"config": [{"subnet": "10.9.0.0/24"}]}}},
    "secrets": {"key": {"external": True}},
    "configs": {"conf": {"content": "hello"}},
}


STACKS = st.builds(spoiled, st.just(STACK), SPOILS).map(yaml.safe_dump) | TEXTS

# -- network input

DOCKER_SERVICE: dict[str, Any] = {
    "Name": "web",
    "Labels": {"a": "b"},
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "nginx",
            "Args": ["a"],
            "Env": ["A=b"],
            "Mounts": [{"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"Labels": {"c": "d"}}}],
            "Secrets": [{"File": {"Name": "s", "Mode": 292}, "SecretID": "x", "SecretName": "s"}],
            "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1000000000},
        },
        "Resources": {"Limits": {"NanoCPUs": 5}, "Reservations": {"MemoryBytes": 7}},
        "RestartPolicy": {"Condition": "any", "Delay": 5, "MaxAttempts": 2},
        "Placement": {"Constraints": ["node.role==worker"], "Preferences": [{"Spread": {"SpreadDescriptor": "a"}}]},
        "Networks": [{"Target": "n", "Aliases": ["a"]}],
    },
    "Mode": {"Replicated": {"Replicas": 2}},
    "UpdateConfig": {"Parallelism": 1, "Delay": 5, "FailureAction": "pause", "Order": "stop-first"},
    "EndpointSpec": {"Mode": "vip", "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080}]},
}
DOCKER_NETWORK = {
    "Name": "n",
    "Driver": "overlay",
    "IPAM": {"Config": [{"Subnet": "10.0.0.0/24", "IPRange": "10.0.0.0/25"}]},
}
DOCKER_SWARM = {
    "Name": "default",
    "Raft": {"SnapshotInterval": 5},
    "CAConfig": {"NodeCertExpiry": 5},
    "Orchestration": {},
}
QUERIES = st.builds(
    damaged, st.just(bytes.fromhex("1234010000010000000000000377656208737761726d6275730000010001")), DAMAGES
) | st.binary(max_size=40)


HELLOS = st.binary(max_size=60) | st.binary(max_size=60).map(b"\x16\x03\x01\x00\x30\x01\x00\x00\x2c\x03\x03".__add__)
PROXY_HEADERS = (
    st.binary(max_size=60)
    | st.builds(damaged, st.just(b"PROXY TCP4 1.2.3.4 5.6.7.8 9 10\r\n"), DAMAGES)
    | st.binary(max_size=30).map(b"\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c".__add__)
)
