"""The keys of the Compose specification and the expected handling of each, for ``tests/unit/cli/test_compose_keys.py``."""

from __future__ import annotations

from swarmbus.kit.model.ids import NetworkId
from swarmbus.kit.model.specs import Global, NetworkAttachmentConfig, Platform, Replicated, SpreadPreference
from swarmbus.kit.model.states import (
    DependencyCondition,
    EndpointMode,
    FailureAction,
    MountType,
    Protocol,
    PublishMode,
    RestartCondition,
    UpdateOrder,
)
from swarmbus.spec.settings import CONTAINER
from swarmbus.spec.stack.unsupported_keys import SERVICE
from swarmbus.spec.value_types import ValueShape
from tests.support.inputs.setting_samples import sample

_KEYS = """
version name include services models networks volumes secrets configs
include.path include.env_file include.project_directory
models.name models.model models.context_size models.runtime_flags
services.annotations services.attach services.blkio_config services.build services.cap_add services.cap_drop services.cgroup services.cgroup_parent
services.command services.configs services.container_name services.cpu_count services.cpu_percent services.cpu_period services.cpu_quota
services.cpu_rt_period services.cpu_rt_runtime services.cpu_shares services.cpus services.cpuset services.credential_spec services.depends_on
services.deploy services.develop services.device_cgroup_rules services.devices services.dns services.dns_opt services.dns_search services.domainname
services.entrypoint services.env_file services.environment services.expose services.extends services.external_links services.extra_hosts services.gpus
services.group_add services.healthcheck services.hostname services.image services.init services.ipc services.isolation services.label_file
services.labels services.links services.logging services.mac_address services.mem_limit services.mem_reservation services.mem_swappiness
services.memswap_limit services.models services.network_mode services.networks services.oom_kill_disable services.oom_score_adj services.pid
services.pids_limit services.platform services.ports services.post_start services.pre_stop services.privileged services.profiles services.provider
services.pull_policy services.pull_refresh_after services.read_only services.restart services.runtime services.scale services.secrets
services.security_opt services.shm_size services.stdin_open services.stop_grace_period services.stop_signal services.storage_opt services.sysctls
services.tmpfs services.tty services.ulimits services.use_api_socket services.user services.userns_mode services.uts services.volumes
services.volumes_from services.working_dir services.configs.source services.configs.target services.configs.uid services.configs.gid
services.configs.mode services.secrets.source services.secrets.target services.secrets.uid services.secrets.gid services.secrets.mode
services.depends_on.condition services.depends_on.required services.depends_on.restart services.devices.source services.devices.target
services.devices.permissions services.env_file.path services.env_file.required services.env_file.format services.extends.service services.extends.file
services.gpus.capabilities services.gpus.count services.gpus.device_ids services.gpus.driver services.gpus.options services.healthcheck.test
services.healthcheck.interval
services.healthcheck.timeout services.healthcheck.retries services.healthcheck.start_period services.healthcheck.start_interval
services.healthcheck.disable services.logging.driver services.logging.options services.networks.aliases services.networks.driver_opts
services.networks.gw_priority services.networks.interface_name services.networks.ipv4_address services.networks.ipv6_address
services.networks.link_local_ips services.networks.mac_address services.networks.priority services.ports.target services.ports.published
services.ports.protocol services.ports.mode services.ports.name services.ports.host_ip services.ports.app_protocol services.ulimits.soft
services.ulimits.hard services.volumes.type services.volumes.source services.volumes.target services.volumes.read_only services.volumes.consistency
services.volumes.bind services.volumes.bind.propagation services.volumes.bind.create_host_path services.volumes.bind.recursive
services.volumes.bind.selinux services.volumes.volume services.volumes.volume.nocopy services.volumes.volume.subpath services.volumes.volume.labels
services.volumes.tmpfs services.volumes.tmpfs.size services.volumes.tmpfs.mode services.volumes.image services.volumes.image.subpath
services.deploy.mode services.deploy.endpoint_mode services.deploy.replicas services.deploy.labels services.deploy.rollback_config
services.deploy.update_config services.deploy.resources services.deploy.restart_policy services.deploy.placement services.deploy.placement.constraints
services.deploy.placement.preferences services.deploy.placement.preferences.spread services.deploy.placement.max_replicas_per_node
services.deploy.restart_policy.condition services.deploy.restart_policy.delay services.deploy.restart_policy.max_attempts
services.deploy.restart_policy.window services.deploy.update_config.parallelism services.deploy.update_config.delay
services.deploy.update_config.failure_action services.deploy.update_config.monitor services.deploy.update_config.max_failure_ratio
services.deploy.update_config.order services.deploy.rollback_config.parallelism services.deploy.rollback_config.delay
services.deploy.rollback_config.failure_action services.deploy.rollback_config.monitor services.deploy.rollback_config.max_failure_ratio
services.deploy.rollback_config.order services.deploy.resources.limits services.deploy.resources.limits.cpus services.deploy.resources.limits.memory
services.deploy.resources.limits.pids services.deploy.resources.reservations services.deploy.resources.reservations.cpus
services.deploy.resources.reservations.memory services.deploy.resources.reservations.generic_resources
services.deploy.resources.reservations.generic_resources.discrete_resource_spec
services.deploy.resources.reservations.generic_resources.discrete_resource_spec.kind
services.deploy.resources.reservations.generic_resources.discrete_resource_spec.value services.deploy.resources.reservations.devices
services.deploy.resources.reservations.devices.capabilities services.deploy.resources.reservations.devices.count
services.deploy.resources.reservations.devices.device_ids services.deploy.resources.reservations.devices.driver
services.deploy.resources.reservations.devices.options
networks.name networks.driver networks.driver_opts networks.external networks.external.name networks.internal networks.attachable networks.labels
networks.enable_ipv4 networks.enable_ipv6 networks.ipam networks.ipam.driver networks.ipam.options networks.ipam.config networks.ipam.config.subnet
networks.ipam.config.gateway networks.ipam.config.ip_range networks.ipam.config.aux_addresses
volumes.name volumes.driver volumes.driver_opts volumes.external volumes.external.name volumes.labels
secrets.name secrets.file secrets.environment secrets.external secrets.external.name secrets.labels secrets.driver secrets.driver_opts
secrets.template_driver
configs.name configs.file configs.environment configs.content configs.external configs.external.name configs.labels configs.template_driver
"""
_REJECTED = """
models
services.gpus.options
services.deploy.resources.reservations.devices.options services.networks.gw_priority services.networks.interface_name services.networks.ipv4_address
services.networks.ipv6_address services.networks.link_local_ips services.networks.mac_address services.networks.priority
services.volumes.bind.selinux services.volumes.image
networks.enable_ipv4 networks.ipam.options
"""
IGNORED = ("attach", "build", "container_name", "develop", "expose", "links", "pull_policy", "pull_refresh_after")
"""Service keys that are ignored with a warning."""
KEYS = _KEYS.split()
REJECTED = [*_REJECTED.split(), *(f"services.{key}" for key in SERVICE)]
"""All keys, and the keys that are rejected with a reason, including their nested keys."""

MOUNT = "task.container.mounts.0."
HEALTH = "task.container.health_check."
RESERVED = "task.resources.reservations."
SECRET, CONFIG = "task.container.secrets.0.", "task.container.configs.0."
SERVICE_CASES: dict[str, tuple[str, str, object]] = {
    f"services.{each.compose}": (
        f"{each.compose}: {each.kind.show(value)}",
        f"task.container.{each.field}",
        value,
    )
    for each in CONTAINER.settings
    if each.kind.shape is ValueShape.ONE
    for value in [sample(each, getattr(CONTAINER.defaults, each.field))]
}
"""Maps each service key to its YAML, its path in the spec, and its expected value. Table-driven settings come first."""
SERVICE_CASES |= {
    "services.cap_add": ("cap_add: [NET_ADMIN]", "task.container.capability_add", ("CAP_NET_ADMIN",)),
    "services.cap_drop": ("cap_drop: [ALL]", "task.container.capability_drop", ("ALL",)),
    "services.command": ("command: serve -v", "task.container.args", ("serve", "-v")),
    "services.configs": ("configs: [site]", CONFIG + "target.name", "/site"),
    "services.configs.source": ("configs: [{source: site}]", CONFIG + "config_name", "s_site"),
    "services.configs.target": ("configs: [{source: site, target: /etc/x}]", CONFIG + "target.name", "/etc/x"),
    "services.configs.uid": ("configs: [{source: site, uid: '7'}]", CONFIG + "target.uid", "7"),
    "services.configs.gid": ("configs: [{source: site, gid: '8'}]", CONFIG + "target.gid", "8"),
    "services.configs.mode": ("configs: [{source: site, mode: 0440}]", CONFIG + "target.mode", 0o440),
    "services.secrets": ("secrets: [pw]", SECRET + "target.name", "pw"),
    "services.secrets.source": ("secrets: [{source: pw}]", SECRET + "secret_name", "pw"),
    "services.secrets.target": ("secrets: [{source: pw, target: /etc/x}]", SECRET + "target.name", "/etc/x"),
    "services.secrets.uid": ("secrets: [{source: pw, uid: '7'}]", SECRET + "target.uid", "7"),
    "services.secrets.gid": ("secrets: [{source: pw, gid: '8'}]", SECRET + "target.gid", "8"),
    "services.secrets.mode": ("secrets: [{source: pw, mode: 0o400}]", SECRET + "target.mode", 0o400),
    "services.cpus": ("cpus: 0.5", "task.resources.limits.nano_cpus", 500_000_000),
    "services.depends_on": ("depends_on: [db]", "depends_on.0.service", "s_db"),
    "services.depends_on.condition": (
        "depends_on: {db: {condition: service_healthy}}",
        "depends_on.0.condition",
        DependencyCondition.HEALTHY,
    ),
    "services.depends_on.required": ("depends_on: {off: {required: false}}", "depends_on", ()),
    "services.depends_on.restart": ("depends_on: {db: {restart: false}}", "depends_on.0.service", "s_db"),
    "services.devices": ("devices: [/dev/fuse]", "task.container.devices", ("/dev/fuse",)),
    "services.devices.source": ("devices: [{source: /dev/a}]", "task.container.devices", ("/dev/a",)),
    "services.devices.target": (
        "devices: [{source: /dev/a, target: /dev/b}]",
        "task.container.devices",
        ("/dev/a:/dev/b",),
    ),
    "services.devices.permissions": (
        "devices: [{source: /dev/a, target: /dev/b, permissions: r}]",
        "task.container.devices",
        ("/dev/a:/dev/b:r",),
    ),
    "services.dns": ("dns: 10.0.0.53", "task.container.nameservers", ("10.0.0.53",)),
    "services.dns_opt": ("dns_opt: [ndots:2]", "task.container.dns_options", ("ndots:2",)),
    "services.dns_search": ("dns_search: lan", "task.container.dns_search", ("lan",)),
    "services.entrypoint": ("entrypoint: /run", "task.container.command", ("/run",)),
    "services.env_file": ("env_file: a.env", "task.container.env", ("A=$1",)),
    "services.env_file.path": ("env_file: [{path: a.env}]", "task.container.env", ("A=$1",)),
    "services.env_file.required": ("env_file: [{path: b.env, required: false}]", "task.container.env", ()),
    "services.env_file.format": ("env_file: [{path: a.env, format: raw}]", "task.container.env", ("A='$1'",)),
    "services.environment": ("environment: {A: 010, B: yes}", "task.container.env", ("A=010", "B=yes")),
    "services.extends": ("extends: db", "task.container.hostname", "db"),
    "services.extends.service": ("extends: {service: db}", "task.container.hostname", "db"),
    "services.extends.file": ("extends: {file: other.yaml, service: web}", "task.container.hostname", "other"),
    "services.extra_hosts": ("extra_hosts: ['a=[::1]']", "task.container.hosts", ("a:::1",)),
    "services.gpus": ("gpus: all", "task.container.devices", ("gpus=all",)),
    "services.gpus.capabilities": ("gpus: [{capabilities: [gpu]}]", "task.container.devices", ("gpus=all",)),
    "services.gpus.count": ("gpus: [{count: 2}]", "task.container.devices", ("gpus=2",)),
    "services.gpus.device_ids": ("gpus: [{device_ids: ['0', '1']}]", "task.container.devices", ("gpus=device:0,1",)),
    "services.gpus.driver": (
        "gpus: [{driver: cdi, device_ids: [a.com/b=c]}]",
        "task.container.devices",
        ("a.com/b=c",),
    ),
    "services.group_add": ("group_add: [44]", "task.container.groups", ("44",)),
    "services.healthcheck": ("healthcheck: {test: 'true'}", HEALTH + "test", ("CMD-SHELL", "true")),
    "services.healthcheck.test": ("healthcheck: {test: [CMD, x]}", HEALTH + "test", ("CMD", "x")),
    "services.healthcheck.interval": ("healthcheck: {interval: 1m30s}", HEALTH + "interval_s", 90),
    "services.healthcheck.timeout": ("healthcheck: {timeout: 500ms}", HEALTH + "timeout_s", 0.5),
    "services.healthcheck.retries": ("healthcheck: {retries: 7}", HEALTH + "retries", 7),
    "services.healthcheck.start_period": ("healthcheck: {start_period: 2h}", HEALTH + "start_period_s", 7200),
    "services.healthcheck.start_interval": ("healthcheck: {start_interval: 20ms}", HEALTH + "start_interval_s", 0.02),
    "services.healthcheck.disable": ("healthcheck: {disable: true}", HEALTH + "test", ("NONE",)),
    "services.hostname": ("hostname: h", "task.container.hostname", "h"),
    "services.image": ("image: other", "task.container.image", "other"),
    "services.init": ("init: false", "task.container.init", False),
    "services.isolation": ("isolation: default", "task.container.isolation", "default"),
    "services.label_file": ("label_file: a.env", "task.container.labels", {"A": "$1"}),
    "services.labels": ("labels: [a=b]", "task.container.labels", {"a": "b"}),
    "services.logging": ("logging: {driver: syslog}", "task.log_driver.name", "syslog"),
    "services.logging.driver": ("logging: {driver: syslog}", "task.log_driver.name", "syslog"),
    "services.logging.options": ("logging: {driver: a, options: {b: 1}}", "task.log_driver.options", {"b": "1"}),
    "services.mem_limit": ("mem_limit: 64m", "task.resources.limits.memory_bytes", 64 << 20),
    "services.mem_reservation": ("mem_reservation: 1gb", RESERVED + "memory_bytes", 1 << 30),
    "services.mem_swappiness": ("mem_swappiness: 0", "task.resources.memory_swappiness", 0),
    "services.memswap_limit": ("mem_limit: 64m\nmemswap_limit: 96m", "task.resources.swap_bytes", 32 << 20),
    "services.network_mode": ("network_mode: host", "task.driver_options", {"network": "host"}),
    "services.networks": (
        "networks: [back]",
        "task.networks",
        (NetworkAttachmentConfig(target=NetworkId("s_back"), aliases=("web",)),),
    ),
    "services.networks.aliases": ("networks: {back: {aliases: [a]}}", "task.networks.0.aliases", ("a", "web")),
    "services.networks.driver_opts": (
        "networks: {back: {driver_opts: {a: b}}}",
        "task.networks.0.driver_options",
        {"a": "b"},
    ),
    "services.oom_score_adj": ("oom_score_adj: -5", "task.container.oom_score_adj", -5),
    "services.pids_limit": ("pids_limit: -1", "task.container.pids_limit", -1),
    "services.platform": (
        "platform: linux/arm64",
        "task.placement.platforms.0",
        Platform(os="linux", architecture="arm64"),
    ),
    "services.ports": ("ports: [22:22]", "endpoint.ports.0.published_port", 22),
    "services.ports.target": ("ports: [{target: 80}]", "endpoint.ports.0.target_port", 80),
    "services.ports.published": ("ports: [{target: 80, published: '81'}]", "endpoint.ports.0.published_port", 81),
    "services.ports.protocol": ("ports: [{target: 80, protocol: udp}]", "endpoint.ports.0.protocol", Protocol.UDP),
    "services.ports.mode": ("ports: [{target: 80, mode: host}]", "endpoint.ports.0.publish_mode", PublishMode.HOST),
    "services.ports.host_ip": ("ports: [{target: 80, host_ip: '::1'}]", "endpoint.ports.0.ingress.addresses", ("::1",)),
    "services.ports.name": ("ports: [{target: 80, name: a}]", "endpoint.ports.0.name", "a"),
    "services.ports.app_protocol": (
        "ports: [{target: 80, app_protocol: http}]",
        "endpoint.ports.0.ingress.http.hosts",
        (),
    ),
    "services.profiles": ("profiles: [off]", "", None),
    "services.privileged": ("privileged: true", "task.container.privileged", True),
    "services.read_only": ("read_only: true", "task.container.read_only", True),
    "services.restart": ("restart: no", "task.restart.condition", RestartCondition.NONE),
    "services.scale": ("scale: 3", "mode", Replicated(replicas=3)),
    "services.security_opt": ("security_opt: [label=disable]", "task.container.privileges.selinux_disable", True),
    "services.stdin_open": ("stdin_open: on", "task.container.open_stdin", True),
    "services.stop_grace_period": ("stop_grace_period: 1m", "task.container.stop_grace_period_s", 60),
    "services.stop_signal": ("stop_signal: SIGINT", "task.container.stop_signal", "SIGINT"),
    "services.sysctls": ("sysctls: [a.b=1]", "task.container.sysctls", {"a.b": "1"}),
    "services.tmpfs": ("tmpfs: /run", MOUNT + "target", "/run"),
    "services.tty": ("tty: yes", "task.container.tty", True),
    "services.ulimits": ("ulimits: {nproc: 5}", "task.container.ulimits.0.hard", 5),
    "services.ulimits.soft": ("ulimits: {a: {soft: 1, hard: 2}}", "task.container.ulimits.0.soft", 1),
    "services.ulimits.hard": ("ulimits: {a: {soft: 1, hard: 2}}", "task.container.ulimits.0.hard", 2),
    "services.user": ("user: '1000'", "task.container.user", "1000"),
    "services.volumes": ("volumes: ['/a:/b:ro,rshared']", MOUNT + "propagation", "rshared"),
    "services.volumes.type": ("volumes: [{type: tmpfs, target: /a}]", MOUNT + "type", MountType.TMPFS),
    "services.volumes.source": ("volumes: [{source: data, target: /a}]", MOUNT + "source", "s_data"),
    "services.volumes.target": ("volumes: [{target: /a}]", MOUNT + "target", "/a"),
    "services.volumes.read_only": ("volumes: [{target: /a, read_only: true}]", MOUNT + "read_only", True),
    "services.volumes.consistency": ("volumes: [{target: /a, consistency: cached}]", MOUNT + "consistency", "cached"),
    "services.volumes.bind": ("volumes: [{type: bind, source: /a, target: /a, bind: {}}]", MOUNT + "source", "/a"),
    "services.volumes.bind.propagation": (
        "volumes: [{type: bind, source: /a, target: /a, bind: {propagation: shared}}]",
        MOUNT + "propagation",
        "shared",
    ),
    "services.volumes.bind.create_host_path": (
        "volumes: [{type: bind, source: /a, target: /a, bind: {create_host_path: true}}]",
        MOUNT + "create_mountpoint",
        True,
    ),
    "services.volumes.bind.recursive": (
        "volumes: [{type: bind, source: /a, target: /a, bind: {recursive: disabled}}]",
        MOUNT + "non_recursive",
        True,
    ),
    "services.volumes.volume": ("volumes: [{target: /a, volume: {nocopy: true}}]", MOUNT + "no_copy", True),
    "services.volumes.volume.nocopy": ("volumes: [{target: /a, volume: {nocopy: true}}]", MOUNT + "no_copy", True),
    "services.volumes.volume.subpath": ("volumes: [{target: /a, volume: {subpath: b}}]", MOUNT + "subpath", "b"),
    "services.volumes.volume.labels": (
        "volumes: [{target: /a, volume: {labels: {b: c}}}]",
        MOUNT + "labels",
        {"b": "c"},
    ),
    "services.volumes.tmpfs": (
        "volumes: [{type: tmpfs, target: /a, tmpfs: {size: 1m}}]",
        MOUNT + "tmpfs_size_bytes",
        1 << 20,
    ),
    "services.volumes.tmpfs.size": (
        "volumes: [{type: tmpfs, target: /a, tmpfs: {size: 9}}]",
        MOUNT + "tmpfs_size_bytes",
        9,
    ),
    "services.volumes.tmpfs.mode": (
        "volumes: [{type: tmpfs, target: /a, tmpfs: {mode: 01777}}]",
        MOUNT + "tmpfs_mode",
        0o1777,
    ),
    "services.working_dir": ("working_dir: /w", "task.container.dir", "/w"),
    "services.deploy": ("deploy: {replicas: 2}", "mode", Replicated(replicas=2)),
    "services.deploy.mode": ("deploy: {mode: global}", "mode", Global()),
    "services.deploy.endpoint_mode": ("deploy: {endpoint_mode: dnsrr}", "endpoint.mode", EndpointMode.DNSRR),
    "services.deploy.replicas": ("deploy: {replicas: 0}", "mode", Replicated(replicas=0)),
    "services.deploy.labels": ("deploy: {labels: [a=b]}", "annotations.labels.a", "b"),
    "services.deploy.placement": ("deploy: {placement: {max_replicas_per_node: 2}}", "task.placement.max_replicas", 2),
    "services.deploy.placement.constraints": (
        "deploy: {placement: {constraints: [node.role==worker]}}",
        "task.placement.constraints",
        ("node.role==worker",),
    ),
    "services.deploy.placement.preferences": (
        "deploy: {placement: {preferences: [{spread: node.labels.a}]}}",
        "task.placement.preferences.0",
        SpreadPreference(descriptor="node.labels.a"),
    ),
    "services.deploy.placement.preferences.spread": (
        "deploy: {placement: {preferences: [{spread: node.labels.a}]}}",
        "task.placement.preferences.0.descriptor",
        "node.labels.a",
    ),
    "services.deploy.placement.max_replicas_per_node": (
        "deploy: {placement: {max_replicas_per_node: 2}}",
        "task.placement.max_replicas",
        2,
    ),
    "services.deploy.restart_policy": (
        "deploy: {restart_policy: {condition: none}}",
        "task.restart.condition",
        RestartCondition.NONE,
    ),
    "services.deploy.restart_policy.condition": (
        "deploy: {restart_policy: {condition: on-failure}}",
        "task.restart.condition",
        RestartCondition.ON_FAILURE,
    ),
    "services.deploy.restart_policy.delay": ("deploy: {restart_policy: {delay: 1m}}", "task.restart.delay_s", 60),
    "services.deploy.restart_policy.max_attempts": (
        "deploy: {restart_policy: {max_attempts: 3}}",
        "task.restart.max_attempts",
        3,
    ),
    "services.deploy.restart_policy.window": ("deploy: {restart_policy: {window: 90s}}", "task.restart.window_s", 90),
    "services.deploy.resources": (
        "deploy: {resources: {limits: {cpus: '2'}}}",
        "task.resources.limits.nano_cpus",
        2 * 10**9,
    ),
    "services.deploy.resources.limits": (
        "deploy: {resources: {limits: {cpus: 2}}}",
        "task.resources.limits.nano_cpus",
        2 * 10**9,
    ),
    "services.deploy.resources.limits.cpus": (
        "deploy: {resources: {limits: {cpus: .5}}}",
        "task.resources.limits.nano_cpus",
        5 * 10**8,
    ),
    "services.deploy.resources.limits.memory": (
        "deploy: {resources: {limits: {memory: 50M}}}",
        "task.resources.limits.memory_bytes",
        50 << 20,
    ),
    "services.deploy.resources.limits.pids": (
        "deploy: {resources: {limits: {pids: 9}}}",
        "task.container.pids_limit",
        9,
    ),
    "services.deploy.resources.reservations": (
        "deploy: {resources: {reservations: {cpus: 1}}}",
        RESERVED + "nano_cpus",
        10**9,
    ),
    "services.deploy.resources.reservations.cpus": (
        "deploy: {resources: {reservations: {cpus: 1}}}",
        RESERVED + "nano_cpus",
        10**9,
    ),
    "services.deploy.resources.reservations.memory": (
        "deploy: {resources: {reservations: {memory: 4194304b}}}",
        RESERVED + "memory_bytes",
        4 << 20,
    ),
    "networks.name": ("networks: [named]", "task.networks.0.target", "other"),
    "networks.external": ("networks: [outside]", "task.networks.0.target", "outside"),
    "networks.external.name": ("networks: [older]", "task.networks.0.target", "elsewhere"),
    "volumes.name": ("volumes: ['named:/a']", MOUNT + "source", "other"),
    "volumes.driver": ("volumes: ['nfs:/a']", MOUNT + "volume_driver", "local"),
    "volumes.driver_opts": ("volumes: ['nfs:/a']", MOUNT + "volume_driver_options", {"type": "nfs"}),
    "volumes.labels": ("volumes: ['nfs:/a']", MOUNT + "labels", {"a": "b"}),
    "volumes.external": ("volumes: ['outside:/a']", MOUNT + "source", "outside"),
    "volumes.external.name": ("volumes: ['older:/a']", MOUNT + "source", "elsewhere"),
    "secrets.name": ("secrets: [named]", SECRET + "secret_name", "other"),
    "secrets.external": ("secrets: [pw]", SECRET + "secret_name", "pw"),
    "secrets.external.name": ("secrets: [older]", SECRET + "secret_name", "elsewhere"),
    "configs.name": ("configs: [named]", CONFIG + "config_name", "other"),
    "configs.external": ("configs: [outside]", CONFIG + "config_name", "outside"),
    "configs.external.name": ("configs: [older]", CONFIG + "config_name", "elsewhere"),
}

_UPDATE: tuple[tuple[str, str, str, object], ...] = (
    ("parallelism", "4", "parallelism", 4),
    ("delay", "1m", "delay_s", 60),
    ("failure_action", "continue", "failure_action", FailureAction.CONTINUE),
    ("monitor", "2m", "monitor_s", 120),
    ("max_failure_ratio", "0.25", "max_failure_ratio", 0.25),
    ("order", "start-first", "order", UpdateOrder.START_FIRST),
)
for _section, _field in (("update_config", "update"), ("rollback_config", "rollback")):
    SERVICE_CASES[f"services.deploy.{_section}"] = (
        f"deploy: {{{_section}: {{parallelism: 0}}}}",
        f"{_field}.parallelism",
        0,
    )
    SERVICE_CASES |= {
        f"services.deploy.{_section}.{key}": (
            f"deploy: {{{_section}: {{{key}: {written}}}}}",
            f"{_field}.{name}",
            value,
        )
        for key, written, name, value in _UPDATE
    }
SERVICE_CASES |= {
    f"services.deploy.resources.reservations.generic_resources{key}": (
        "deploy: {resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: a, value: 2}}]}}}",
        RESERVED + "generic.0.count",
        2,
    )
    for key in ("", ".discrete_resource_spec", ".discrete_resource_spec.kind", ".discrete_resource_spec.value")
}
SERVICE_CASES |= {
    f"services.deploy.resources.reservations.devices{key}": (
        f"deploy: {{resources: {{reservations: {{devices: [{{capabilities: [gpu], {written}}}]}}}}}}",
        "task.container.devices.0",
        device,
    )
    for key, written, device in (
        ("", "", "gpus=all"),
        (".capabilities", "", "gpus=all"),
        (".count", "count: 2", "gpus=2"),
        (".device_ids", "device_ids: ['3']", "gpus=device:3"),
        (".driver", "driver: cdi, device_ids: [a.com/b=c]", "a.com/b=c"),
    )
}

TOP_LEVEL_CASES: dict[str, tuple[str, str, object]] = {
    "version": ("version: '3.9'", "services.0.annotations.name", "s_web"),
    "include": ("include: [other.yaml]", "services.0.task.container.hostname", "other"),
    "include.path": ("include: [{path: other.yaml}]", "services.0.task.container.hostname", "other"),
    "include.env_file": ("include: [{path: scoped.yaml, env_file: a.env}]", "services.0.task.container.env", ("A=$1",)),
    "include.project_directory": (
        "include: [{path: scoped.yaml, project_directory: /p}]",
        f"services.0.{MOUNT}source",
        "/p/d",
    ),
    "name": ("name: other", "name", "s"),
    "services": ("", "services.0.annotations.name", "s_web"),
    "networks": ("networks: {a: }", "networks.0.name", "s_a"),
    "networks.driver": ("networks: {a: {driver: macvlan}}", "networks.0.spec.driver.name", "macvlan"),
    "networks.driver_opts": ("networks: {a: {driver_opts: {mtu: 9}}}", "networks.0.spec.driver.options", {"mtu": "9"}),
    "networks.internal": ("networks: {a: {internal: true}}", "networks.0.spec.internal", True),
    "networks.attachable": ("networks: {a: {attachable: true}}", "networks.0.spec.attachable", True),
    "networks.labels": ("networks: {a: {labels: [b=c]}}", "networks.0.spec.annotations.labels.b", "c"),
    "volumes": ("volumes: {a: }", "services.0.task.container.mounts", ()),
    "secrets": ("secrets: {a: {external: true}}", "payloads.0.data", None),
    "secrets.file": ("secrets: {a: {file: a.env}}", "payloads.0.data", b"A='$1'\n"),
    "secrets.environment": ("secrets: {a: {environment: HERE}}", "payloads.0.data", b"here"),
    "secrets.labels": ("secrets: {a: {environment: HERE, labels: [b=c]}}", "payloads.0.labels.b", "c"),
    "secrets.driver": ("secrets: {a: {driver: vault}}", "payloads.0.driver.name", "vault"),
    "secrets.driver_opts": (
        "secrets: {a: {driver: vault, driver_opts: {n: 5}}}",
        "payloads.0.driver.options",
        {"n": "5"},
    ),
    "secrets.template_driver": (
        "secrets: {a: {environment: HERE, template_driver: golang}}",
        "payloads.0.templating",
        "golang",
    ),
    "configs": ("configs: {a: {external: true}}", "payloads.0.data", None),
    "configs.file": ("configs: {a: {file: a.env}}", "payloads.0.data", b"A='$1'\n"),
    "configs.environment": ("configs: {a: {environment: HERE}}", "payloads.0.data", b"here"),
    "configs.content": ("configs: {a: {content: '${HERE}'}}", "payloads.0.data", b"here"),
    "configs.labels": ("configs: {a: {content: x, labels: {b: 5}}}", "payloads.0.labels.b", "5"),
    "configs.template_driver": (
        "configs: {a: {content: x, template_driver: golang}}",
        "payloads.0.templating",
        "golang",
    ),
}
"""Maps each top-level key to its YAML, its path in the parsed file, and its expected value."""
_RANGE = "subnet: 10.5.0.0/24, gateway: 10.5.0.9, ip_range: 10.5.0.128/25, aux_addresses: {a: 10.5.0.8}"
_RANGES: tuple[tuple[str, str, object], ...] = (
    ("", "subnet", "10.5.0.0/24"),
    (".driver", "subnet", "10.5.0.0/24"),
    (".config", "subnet", "10.5.0.0/24"),
    (".config.subnet", "subnet", "10.5.0.0/24"),
    (".config.gateway", "gateway", "10.5.0.9"),
    (".config.ip_range", "range", "10.5.0.128/25"),
    (".config.aux_addresses", "reserved", {"a": "10.5.0.8"}),
)
TOP_LEVEL_CASES |= {
    f"networks.ipam{key}": (
        f"networks: {{a: {{ipam: {{driver: default, config: [{{{_RANGE}}}]}}}}}}",
        f"networks.0.spec.ipam.0.{name}",
        value,
    )
    for key, name, value in _RANGES
}
TOP_LEVEL_CASES["networks.enable_ipv6"] = (
    "networks: {a: {enable_ipv6: true, ipam: {config: [{subnet: 'fd00::/64'}]}}}",
    "networks.0.spec.ipv6",
    True,
)

TOP = """
  db: {image: nginx, hostname: db}
  off: {image: nginx, profiles: [off]}
networks: {back: , named: {name: other}, outside: {external: true}, older: {external: {name: elsewhere}}}
volumes:
  data:
  named: {name: other}
  nfs: {driver: local, driver_opts: {type: nfs}, labels: {a: b}}
  outside: {external: true}
  older: {external: {name: elsewhere}}
secrets: {pw: {external: true}, named: {name: other, environment: HERE}, older: {external: {name: elsewhere}}}
configs: {site: {content: x}, named: {name: other, content: x}, outside: {external: true}, older: {external: {name: elsewhere}}}
"""
