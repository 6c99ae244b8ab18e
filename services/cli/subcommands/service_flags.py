"""The Docker-compatible flags of ``service create`` and ``service update``. ``swarmbus.spec.flags`` interprets them.

A repeatable flag is ``--env`` for create, and ``--env-add`` and ``--env-rm`` for update. Both forms are stored as
``env_add`` and ``env_rm``, so that one code path reads them.
"""

from __future__ import annotations

import re

from swarmbus.cli.framework.parser import (
    CommandParser,
    add_boolean_flag,
    add_convergence_wait_flags,
    add_repeatable_flag,
)
from swarmbus.cli.subcommands.image_resolution import add_image_arguments
from swarmbus.kit.model.value import FrozenStruct


class RepeatableFlag(FrozenStruct):
    """A flag that can be repeated."""

    name: str
    value: str
    key: str
    """The metavar of the ``--NAME-rm`` flag, which identifies the value to remove."""
    text: str
    """The help for the flag of ``service create``."""
    add_text: str
    """The help for ``service update --NAME-add``."""
    remove_text: str
    """The help for ``service update --NAME-rm``."""
    short: str = ""


REPEATABLE_FLAGS = (
    RepeatableFlag(
        name="env",
        value="NAME=VALUE",
        key="NAME",
        text="set an environment variable; without =VALUE, use its value in your shell",
        add_text="add or update an environment variable; without =VALUE, use its value in your shell",
        remove_text="remove an environment variable",
        short="-e",
    ),
    RepeatableFlag(
        name="label",
        value="KEY=VALUE",
        key="KEY",
        text="set a label on the service",
        add_text="add or update a service label",
        remove_text="remove a service label",
        short="-l",
    ),
    RepeatableFlag(
        name="container-label",
        value="KEY=VALUE",
        key="KEY",
        text="set a label on the service's containers",
        add_text="add or update a container label",
        remove_text="remove a container label",
    ),
    RepeatableFlag(
        name="constraint",
        value="EXPRESSION",
        key="EXPRESSION",
        text="run only on nodes that match this constraint, such as node.role==worker",
        add_text="add a placement constraint, such as node.role==worker",
        remove_text="remove a placement constraint",
    ),
    RepeatableFlag(
        name="placement-pref",
        value="spread=LABEL",
        key="spread=LABEL",
        text="spread tasks evenly over the values of a node label",
        add_text="add a placement preference, which spreads tasks evenly over the values of a node label",
        remove_text="remove a placement preference",
    ),
    RepeatableFlag(
        name="mount",
        value="MOUNT",
        key="TARGET",
        text="add a mount, such as type=bind,source=PATH,target=PATH[,readonly]; other types are volume, "
        "tmpfs, and cluster",
        add_text="add or update a mount, such as type=bind,source=PATH,target=PATH[,readonly]; other types are "
        "volume, tmpfs, and cluster",
        remove_text="remove the mount at this target path",
    ),
    RepeatableFlag(
        name="publish",
        value="PORT",
        key="TARGET-PORT",
        text="publish a port, as 8080:80[/udp] or published=8080,target=80,mode=ingress|host,name=NAME",
        add_text="add or update a published port, as 8080:80[/udp] or "
        "published=8080,target=80,mode=ingress|host,name=NAME",
        remove_text="remove a published port by its target port",
        short="-p",
    ),
    RepeatableFlag(
        name="generic-resource",
        value="KIND=NUMBER",
        key="KIND",
        text="reserve a user-defined node resource for each task, such as gpu=1",
        add_text="add or update the reservation of a user-defined node resource, such as gpu=1",
        remove_text="remove the reservation of a user-defined node resource",
    ),
    RepeatableFlag(
        name="secret",
        value="SECRET",
        key="NAME",
        text="mount a secret as a file; specify NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0400",
        add_text="add or update a secret mount; specify NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0400",
        remove_text="remove a secret from the service",
    ),
    RepeatableFlag(
        name="config",
        value="CONFIG",
        key="NAME",
        text="mount a config as a file; specify NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0400",
        add_text="add or update a config mount; specify NAME or source=NAME,target=FILE,uid=0,gid=0,mode=0400",
        remove_text="remove a config from the service",
    ),
    RepeatableFlag(
        name="network",
        value="NETWORK",
        key="NETWORK",
        text="attach the service to a network; specify NAME or name=NAME,alias=OTHER,driver-opt=KEY=VALUE",
        add_text="add or update a network attachment; specify NAME or name=NAME,alias=OTHER,driver-opt=KEY=VALUE",
        remove_text="detach the service from a network",
    ),
    RepeatableFlag(
        name="depends-on",
        value="SERVICE[:CONDITION]",
        key="SERVICE",
        text="schedule tasks only after SERVICE meets CONDITION: started (default), healthy, or completed_successfully",
        add_text="add or update a dependency, so that tasks are scheduled only after SERVICE meets CONDITION: "
        "started (default), healthy, or completed_successfully",
        remove_text="remove the dependency on SERVICE",
    ),
    RepeatableFlag(
        name="metric",
        value="NAME=COMMAND",
        key="NAME",
        text="define a metric for --target: a shell command that runs in one task every 5s and prints a number",
        add_text="add or update a metric for --target: a shell command that runs in one task every 5s and prints "
        "a number",
        remove_text="remove a metric",
    ),
    RepeatableFlag(
        name="affinity",
        value="SERVICE",
        key="SERVICE",
        text="run only on nodes that have a task of SERVICE",
        add_text="add a rule to run only on nodes that have a task of SERVICE",
        remove_text="remove the rule to run only on nodes that have a task of SERVICE",
    ),
    RepeatableFlag(
        name="anti-affinity",
        value="SERVICE",
        key="SERVICE",
        text="never run on nodes that have a task of SERVICE; use the service's own name to allow only one "
        "task per node",
        add_text="add a rule to avoid nodes that have a task of SERVICE; use the service's own name to allow "
        "only one task per node",
        remove_text="remove the rule to avoid nodes that have a task of SERVICE",
    ),
    RepeatableFlag(
        name="device",
        value="DEVICE",
        key="DEVICE",
        text="give tasks a host device, such as /dev/fuse[:PATH][:rwm], a Container Device Interface (CDI) "
        "name, gpus=all, gpus=NUMBER, or gpus=device:ID",
        add_text="add or update a host device, such as /dev/fuse[:PATH][:rwm], a Container Device Interface "
        "(CDI) name, gpus=all, gpus=NUMBER, or gpus=device:ID",
        remove_text="remove a host device from the service",
    ),
    RepeatableFlag(
        name="driver-opt",
        value="KEY=VALUE",
        key="KEY",
        text="set an option of the task driver (see --driver)",
        add_text="add or update an option of the service's task driver",
        remove_text="remove an option of the service's task driver",
    ),
    RepeatableFlag(
        name="group",
        value="GROUP",
        key="GROUP",
        text="add the command's user to a supplementary group",
        add_text="add the command's user to a supplementary group",
        remove_text="remove a supplementary group from the command's user",
    ),
    RepeatableFlag(
        name="host",
        value="NAME:ADDRESS",
        key="NAME:ADDRESS",
        text="add an entry to the tasks' /etc/hosts file",
        add_text="add an entry to the tasks' /etc/hosts file",
        remove_text="remove an entry from the tasks' /etc/hosts file",
    ),
    RepeatableFlag(
        name="dns",
        value="ADDRESS",
        key="ADDRESS",
        text="set a custom DNS server",
        add_text="add a custom DNS server",
        remove_text="remove a custom DNS server",
    ),
    RepeatableFlag(
        name="dns-search",
        value="DOMAIN",
        key="DOMAIN",
        text="set a DNS search domain",
        add_text="add a DNS search domain",
        remove_text="remove a DNS search domain",
    ),
    RepeatableFlag(
        name="dns-option",
        value="OPTION",
        key="OPTION",
        text="set a DNS resolver option",
        add_text="add a DNS resolver option",
        remove_text="remove a DNS resolver option",
    ),
    RepeatableFlag(
        name="sysctl",
        value="KEY=VALUE",
        key="KEY",
        text="set a kernel parameter in the containers",
        add_text="add or update a kernel parameter of the containers",
        remove_text="remove a kernel parameter from the containers",
    ),
    RepeatableFlag(
        name="ulimit",
        value="NAME=SOFT[:HARD]",
        key="NAME",
        text="set a ulimit, such as nofile=1024:2048",
        add_text="add or update a ulimit, such as nofile=1024:2048",
        remove_text="remove a ulimit",
    ),
)
SCALARS = (
    ("--replicas", "NUMBER|MIN..MAX", "number of tasks (default 1), or a range to autoscale in; MIN can be 0"),
    (
        "--scale-down-delay",
        "DURATION",
        "how long the load must stay lower before autoscaling removes tasks (default 5m)",
    ),
    ("--max-concurrent", "NUMBER", "maximum number of job tasks to run concurrently (default: --replicas)"),
    ("--replicas-max-per-node", "NUMBER", "maximum number of tasks per node (default 0: no limit)"),
    ("--image", "IMAGE", "container image to run"),
    ("--entrypoint", "COMMAND", "override the image's entry point"),
    ("--args", "ARGUMENTS", "arguments for the task's command, as one string"),
    ("--hostname", "NAME", "hostname of each task; can contain placeholders such as {{.Task.Slot}}"),
    ("-u --user", "USER", "user that the command runs as"),
    ("-w --workdir", "PATH", "working directory of the command"),
    ("--stop-signal", "SIGNAL", "signal that stops a task (default SIGTERM)"),
    ("--stop-grace-period", "DURATION", "time to wait for a task to stop before killing it (default 10s)"),
    (
        "--isolation",
        "MODE",
        "set to 'sandbox' to isolate native processes, or to 'confined' to isolate them like containers",
    ),
    ("--limit-cpu", "NUMBER", "CPU limit, such as 0.5"),
    ("--limit-memory", "SIZE", "memory limit, such as 64m"),
    ("--limit-pids", "NUMBER", "maximum number of processes per task (default 0: no limit)"),
    ("--memory-swap", "SIZE", "swap space in addition to --limit-memory, -1 for no limit"),
    ("--memory-swappiness", "NUMBER", "how readily memory is swapped, 0 to 100"),
    ("--shm-size", "SIZE", "size of /dev/shm, such as 1g (default: set by the container engine, usually 64m)"),
    ("--oom-score-adj", "NUMBER", "adjust a task's out-of-memory kill score, -1000 to 1000"),
    ("--reserve-cpu", "NUMBER", "CPUs to reserve for each task"),
    ("--reserve-memory", "SIZE", "memory to reserve for each task"),
    ("--log-driver", "DRIVER", "log driver for the containers"),
    (
        "--placement-strategy",
        "STRATEGY",
        "how to choose a node: 'spread' distributes tasks evenly (default), 'load' also does but "
        "breaks ties by the lowest share of reserved resources, and 'pack' prefers the fullest node",
    ),
    (
        "--priority",
        "NUMBER",
        "tasks with a higher priority are scheduled first, and can evict others if the cluster's "
        "--max-evictions is above 0",
    ),
    ("--restart-condition", "WHEN", "when to restart a task: none, on-failure, or any (default any)"),
    ("--restart-delay", "DURATION", "delay before a restart (default 5s)"),
    ("--restart-max-attempts", "NUMBER", "maximum number of restarts (default 0: no limit)"),
    (
        "--restart-window",
        "DURATION",
        "period in which restarts count toward --restart-max-attempts (default 0: count all restarts)",
    ),
    (
        "--restart-backoff",
        "FACTOR",
        "multiply the restart delay by this factor for each consecutive restart (default 1)",
    ),
    ("--restart-delay-max", "DURATION", "maximum restart delay with backoff (default 5m)"),
    ("--restart-jitter", "RATIO", "fraction by which the restart delay varies randomly (default 0)"),
    (
        "--schedule",
        "CRON",
        "cron schedule of a job, such as '30 4 * * mon-fri' or @hourly, with an optional leading seconds field; "
        "'' removes the schedule",
    ),
    ("--schedule-time-zone", "ZONE", "time zone of the schedule (default UTC)"),
    (
        "--schedule-overlap",
        "POLICY",
        "what to do if a scheduled job's previous run is still active: allow, forbid, or replace (default forbid)",
    ),
    (
        "--schedule-missed-window",
        "DURATION",
        "how late a scheduled job can still start after it misses its start time (default 10m)",
    ),
    ("--schedule-keep", "NUMBER", "number of a scheduled job's runs to keep in the task history (default 3)"),
    ("--update-parallelism", "NUMBER", "number of tasks to update at a time, 0 for all (default 1)"),
    ("--update-delay", "DURATION", "delay between task updates (default 0s)"),
    ("--update-failure-action", "ACTION", "action if an update fails: pause, continue, or rollback (default pause)"),
    ("--update-monitor", "DURATION", "how long to monitor each updated task for failure (default 5s)"),
    ("--update-max-failure-ratio", "RATIO", "fraction of tasks that can fail during an update (default 0)"),
    (
        "--update-order",
        "ORDER",
        "'stop-first' stops each old task before its replacement starts (default), and 'start-first' does the reverse",
    ),
    (
        "--update-canary",
        "STEPS",
        "send a rising share of requests to each new version before replacing tasks, such as "
        "5%%,25%%:10m,50%%:manual; "
        "a step without a duration lasts 2m, and 'none' removes the steps",
    ),
    ("--rollback-parallelism", "NUMBER", "number of tasks to roll back at a time, 0 for all (default 1)"),
    ("--rollback-delay", "DURATION", "delay between task rollbacks (default 0s)"),
    ("--rollback-failure-action", "ACTION", "action if a rollback fails: pause or continue (default pause)"),
    ("--rollback-monitor", "DURATION", "how long to monitor each rolled-back task for failure (default 5s)"),
    ("--rollback-max-failure-ratio", "RATIO", "fraction of tasks that can fail during a rollback (default 0)"),
    (
        "--rollback-order",
        "ORDER",
        "order during a rollback: 'stop-first' stops each task before its replacement starts (default), "
        "and 'start-first' does the reverse",
    ),
    ("--health-cmd", "COMMAND", "shell command that checks a task's health"),
    ("--health-tcp", "PORT", "check health by connecting to this port (number or name)"),
    ("--health-http", "[:PORT]/PATH", "check health with a GET request, which must return 2xx or 3xx"),
    ("--health-interval", "DURATION", "time between health checks (default 30s)"),
    ("--health-timeout", "DURATION", "timeout of each health check (default 30s)"),
    ("--health-retries", "NUMBER", "consecutive failures after which a task is unhealthy (default 3)"),
    ("--health-start-period", "DURATION", "startup period in which failed checks don't count (default 0s)"),
    ("--health-start-interval", "DURATION", "time between health checks during the startup period (default 5s)"),
    (
        "--endpoint-mode",
        "MODE",
        "service discovery mode: 'vip' for a virtual IP address (default), or 'dnsrr' for DNS round robin",
    ),
)
SWITCHES = (
    ("-t --tty", "allocate a pseudo-terminal"),
    ("--open-stdin", "keep standard input open"),
    ("--read-only", "make the root filesystem read-only"),
    ("--init", "run the command under a minimal init process"),
    (
        "--rebalance",
        "let the cluster move running tasks to even out the nodes (see `cluster update --rebalance-parallelism`)",
    ),
    ("--privileged", "give the container all capabilities and all of the host's devices (admins only)"),
    ("--no-new-privileges", "prevent gaining privileges through setuid executables"),
)
SHARED_LIST_FLAGS = (
    (
        "--target",
        "NAME=VALUE",
        "load per task that autoscaling aims for: requests=20 (in flight), rps=200, cpu=70%%, memory=512m, or "
        "SERVICE.METRIC=100; replaces all earlier targets, and 'none' removes them",
    ),
    ("--cap-add", "CAPABILITY", "add a Linux capability to the container engine's default set"),
    ("--cap-drop", "CAPABILITY", "drop a Linux capability"),
    ("--log-opt", "KEY=VALUE", "log driver option"),
    (
        "--security-opt",
        "OPTION",
        "set a security option: seccomp=unconfined, seccomp=FILE, apparmor=PROFILE, label=disable, "
        "label=type:TYPE, or no-new-privileges",
    ),
)
"""Repeatable flags that have the same name for create and update."""
_CLEARABLE = (
    "--entrypoint",
    "--args",
    "--hostname",
    "--user",
    "--workdir",
    "--stop-signal",
    "--log-driver",
    "--schedule",
)
"""The flags of ``service update`` for which an empty value restores the default."""


def add_service_create_flags(parser: CommandParser) -> None:
    parser.add_argument("--name", metavar="NAME", help="name of the service (default: generated)")
    parser.add_argument(
        "--mode",
        metavar="MODE",
        help="service mode: replicated, global, replicated-job, or global-job (default replicated)",
    )
    parser.add_argument(
        "--driver", metavar="DRIVER", help="driver that runs the tasks: docker, process, oci, or fake (default docker)"
    )
    add_repeatable_flag(parser, "--env-file", metavar="FILE", help="file of environment variables")
    _add_common_flags(parser, is_update=False)
    for repeatable in REPEATABLE_FLAGS:
        dest = repeatable.name.replace("-", "_")
        names = (repeatable.short, f"--{repeatable.name}") if repeatable.short else (f"--{repeatable.name}",)
        add_repeatable_flag(parser, *names, dest=f"{dest}_add", metavar=repeatable.value, help=repeatable.text)
        parser.set_defaults(**{f"{dest}_rm": []})
    parser.set_defaults(force=False)
    add_convergence_wait_flags(parser)


def add_service_update_flags(parser: CommandParser) -> None:
    parser.description = f"{parser.description} A setting keeps its current value unless you pass its flag."
    add_boolean_flag(parser, "--force", help="replace all tasks even when nothing changes")
    add_boolean_flag(parser, "--rollback", help="roll back to the previous spec")
    _add_common_flags(parser, is_update=True)
    parser.declare_clearable(*_CLEARABLE)
    for repeatable in REPEATABLE_FLAGS:
        add_repeatable_flag(parser, f"--{repeatable.name}-add", metavar=repeatable.value, help=repeatable.add_text)
        add_repeatable_flag(parser, f"--{repeatable.name}-rm", metavar=repeatable.key, help=repeatable.remove_text)
    parser.set_defaults(env_file=[])
    add_convergence_wait_flags(parser)


def _remove_default(text: str) -> str:
    """Remove the default from a flag's help, because an update keeps the value of each flag that is omitted."""
    text = re.sub(r" \(default (\d+): ([^)]*)\)", r" (\1: \2)", text)
    return re.sub(r" \(default\b[^)]*\)", "", text)


def _add_common_flags(parser: CommandParser, *, is_update: bool) -> None:
    for flag, metavar, text in SCALARS:
        parser.add_argument(*flag.split(), metavar=metavar, help=_remove_default(text) if is_update else text)
    for flag, text in SWITCHES:
        parser.add_argument(*flag.split(), nargs="?", const="true", metavar="=BOOL", help=text)
    for flag, metavar, text in SHARED_LIST_FLAGS:
        add_repeatable_flag(parser, flag, metavar=metavar, help=text)
    add_boolean_flag(parser, "--no-healthcheck", help="disable the image's health check")
    add_image_arguments(parser)
