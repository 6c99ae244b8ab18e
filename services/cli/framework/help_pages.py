"""Lays out a command's help: grouped flags, then value formats, then examples.

The parsers of ``swarmctl`` and ``supervisor`` load this module on demand, and the reference pages use the same
examples. A test parses each example with its command's parser.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator

EXAMPLES: dict[str, tuple[str, ...]] = {
    "swarmctl init": (
        "swarmctl init root@10.0.0.5",
        "swarmctl init --engine --name production root@10.0.0.5",
        "swarmctl init root@10.0.0.5:2222 -- --hostname web1 --listen-http unix:///run/swarmbus/docker.sock",
        "swarmctl init root@10.0.0.5 --recover ~/recovery.kit",
    ),
    "swarmctl import docker": (
        "swarmctl import docker --stack shop",
        "swarmctl import docker --stack shop --apply",
        "swarmctl import docker --stack shop --rollback --apply",
    ),
    "swarmctl env set": (
        "swarmctl env set DEBUG=false ALLOWED_HOSTS=shop.example.org",
        "swarmctl env set SECRET_KEY",
        "swarmctl env set --env-file production.env",
    ),
    "swarmctl run": (
        "swarmctl run python manage.py createsuperuser",
        "swarmctl run --process worker -- sh",
    ),
    "swarmctl volume backup": (
        "swarmctl volume backup data --to n4:/srv/backup --schedule '0 3 * * *'",
        "swarmctl volume backup data --to sftp://bob@nas/backups --secret SSH_KEY=nas-key --stop",
        "swarmctl volume backup data --schedule '0 5 * * *'",
        "swarmctl volume backup data",
    ),
    "swarmctl volume test-restore": (
        "swarmctl volume test-restore data --check 'psql -U postgres -c \"select count(*) from orders\"'",
        "swarmctl volume test-restore data --read-all",
    ),
    "swarmctl volume restore": (
        "swarmctl volume restore data --as data-monday --at 2026-12-21",
        "swarmctl volume restore data",
        "swarmctl volume restore data --from n4:/srv/backup --node n3",
    ),
    "supervisor up": (
        "supervisor up --detach --state-dir ~/swarm/n1 --listen-remote-api 127.0.0.1:4242",
        "supervisor up --join-addr 10.0.0.5:4242 --join-token-file /etc/swarm.token",
        "supervisor up --listen-http 127.0.0.1:4280 --http-token-file /etc/swarm.http-token",
    ),
    "supervisor down": (
        "supervisor down --state-dir ~/swarm/n1",
        "supervisor down --tasks",
        "sudo supervisor down --grace-period 20m",
    ),
    "supervisor leave": (
        "supervisor leave",
        "supervisor leave --state-dir ~/swarm/n1",
        "supervisor leave --force",
    ),
    "supervisor doctor": (
        "supervisor doctor",
        "supervisor doctor --state-dir ~/swarm/n1 --listen-remote-api 127.0.0.1:4242",
        "supervisor doctor --json",
    ),
    "swarmctl cluster join-token": (
        "swarmctl cluster join-token worker",
        "swarmctl cluster join-token -q manager > manager-token",
        "swarmctl cluster join-token --rotate worker",
    ),
    "swarmctl cluster update": (
        "swarmctl cluster update --rotate-join-token worker --token-ttl 1h --token-uses 3",
        "swarmctl cluster update --autolock",
        "swarmctl cluster update --archive-nodes-after 48h",
    ),
    "swarmctl node ls": (
        "swarmctl node ls",
        "swarmctl node ls --filter role=manager",
        "swarmctl node ls --format '{{.Hostname}} {{.Status}}'",
    ),
    "swarmctl node add": (
        "swarmctl node add root@10.0.0.6",
        "swarmctl node add --role manager ana@m4",
        "swarmctl node add root@m5 -- --hostname db1 --listen-remote-api 0.0.0.0:5242",
    ),
    "swarmctl node upgrade": (
        "swarmctl node upgrade --dry-run",
        "swarmctl node upgrade",
        "swarmctl node upgrade --user root --package swarmbus_0.5.0_amd64.deb n4 n5",
    ),
    "swarmctl node inspect": (
        "swarmctl node inspect n1",
        "swarmctl node inspect self",
        "swarmctl node inspect --format '{{.status.addr}}' n1",
    ),
    "swarmctl node promote": (
        "swarmctl node promote n4",
        "swarmctl node promote n4 n5",
    ),
    "swarmctl node rm": (
        "swarmctl node rm n4",
        "swarmctl node rm --force n4",
    ),
    "swarmctl node update": (
        "swarmctl node update --label-add zone=a n1",
        "swarmctl node update --label-rm zone n1",
    ),
    "swarmctl node drain": (
        "swarmctl node drain n4",
        "swarmctl node drain --timeout 5m n4",
        "swarmctl node drain -d n3 n4",
    ),
    "swarmctl service create": (
        "swarmctl service create --name web --replicas 3 --publish 8080:80 nginx:1.27",
        "swarmctl service create --name api --publish 8081:80 --secret db-password --driver process --"
        " python3 /srv/api.py --port '{{.Task.Port}}'",
        "swarmctl service create --name report --mode replicated-job --schedule '30 2 * * *' report:4",
    ),
    "swarmctl service update": (
        "swarmctl service update --image nginx:1.28 web",
        "swarmctl service update --env-add LEVEL=debug --env-rm OLD web",
        "swarmctl service update --update-order start-first --update-failure-action rollback web",
    ),
    "swarmctl service promote": ("swarmctl service promote shop", "swarmctl service promote --full shop"),
    "swarmctl service inspect": (
        "swarmctl service inspect web",
        "swarmctl service inspect --json web",
        "swarmctl service inspect --format '{{.spec.mode.replicas}}' web",
    ),
    "swarmctl service rm": (
        "swarmctl service rm web",
        "swarmctl service rm web api",
    ),
    "swarmctl service rollback": (
        "swarmctl service rollback web",
        "swarmctl service rollback -d web",
        "swarmctl service rollback --timeout 5m web",
    ),
    "swarmctl service scale": (
        "swarmctl service scale web=6",
        "swarmctl service scale web=auto api=2..10",
        "swarmctl service scale -d web=0",
    ),
    "swarmctl service ls": (
        "swarmctl service ls",
        "swarmctl service ls --filter label=tier=front",
        "swarmctl service ls --format '{{.Name}} {{.Replicas}}'",
    ),
    "swarmctl service ps": (
        "swarmctl service ps web",
        "swarmctl service ps --filter desired-state=running web api",
        "swarmctl service ps --no-trunc web",
    ),
    "swarmctl service logs": (
        "swarmctl service logs --tail 20 web",
        "swarmctl service logs -f web",
        "swarmctl service logs --since 10m --timestamps web",
    ),
    "swarmctl logs": (
        "swarmctl logs -f",
        "swarmctl logs --tail 20 web",
        "swarmctl logs --since 10m --node n2",
    ),
    "swarmctl stack deploy": (
        "swarmctl stack deploy -c shop.yaml shop",
        "swarmctl stack deploy -c shop.yaml -c production.yaml --env-file production.env shop",
        "swarmctl stack deploy -c shop.yaml --name shop-pr-7 --ttl 3d",
    ),
    "swarmctl deploy": (
        "swarmctl deploy --setup",
        "swarmctl deploy",
        "swarmctl deploy --rollback",
    ),
    "swarmctl app domain": ("swarmctl app domain add shop.example.org", "swarmctl app domain ls"),
    "swarmctl stack rollback": ("swarmctl stack rollback shop", "swarmctl stack rollback --to 3 shop"),
    "swarmctl stack plan": (
        "swarmctl stack plan -c shop.yaml shop",
        "swarmctl stack plan -c shop.yaml -c production.yaml shop",
        "swarmctl stack plan -c shop.yaml --prune shop",
        "swarmctl stack plan -c shop.yaml --format markdown > comment.md",
    ),
    "swarmctl stack rm": (
        "swarmctl stack rm shop",
        "swarmctl stack rm shop intranet",
        "swarmctl stack rm -d shop",
    ),
    "swarmctl image push": (
        "swarmctl image push shop",
        "swarmctl image push shop:2",
    ),
    "swarmctl secret create": (
        "openssl rand -hex 16 | swarmctl secret create db-password",
        "swarmctl secret create shop.pem chain-and-key.pem",
        "swarmctl secret create --label team=shop api-key key.txt",
    ),
    "swarmctl secret rotate": (
        "swarmctl secret rotate shop.pem new-chain-and-key.pem",
        "swarmctl secret rotate api-key key.txt",
        "openssl rand -hex 32 | swarmctl secret rotate session-key",
    ),
    "swarmctl config create": (
        "swarmctl config create nginx.conf ./nginx.conf",
        "swarmctl config create --template-driver golang app.ini ./app.ini",
        "printf 'level=info' | swarmctl config create log.ini",
    ),
    "swarmctl network create": (
        "swarmctl network create --driver overlay back",
        "swarmctl network create --driver overlay --subnet 10.1.0.0/24 back",
        "swarmctl network create --driver overlay --internal store",
    ),
    "swarmctl volume create": (
        "swarmctl volume create data --driver shared -o root=/srv/shared",
        "swarmctl volume create data --driver shared --scope single --required-bytes 10g",
        "swarmctl volume create shard-1 --driver shared --group shards",
    ),
    "swarmctl volume ls": (
        "swarmctl volume ls",
        "swarmctl volume ls --filter node=n2",
        "swarmctl volume ls --local --format '{{.Name}} {{.On}} {{.Size}}'",
    ),
    "swarmctl volume inspect": (
        "swarmctl volume inspect data",
        "swarmctl volume inspect --node n2 data",
    ),
    "swarmctl volume pin": (
        "swarmctl volume pin data n3",
        "swarmctl volume pin --force data n3",
    ),
    "swarmctl volume rm": (
        "swarmctl volume rm --node n2 data",
        "swarmctl volume rm --node n2 --force data",
        "swarmctl volume rm shared-films",
    ),
    "swarmctl exec": (
        "swarmctl exec -it web.1 sh",
        "swarmctl exec web.1 env",
        "swarmctl exec -i db psql < dump.sql",
    ),
    "swarmctl cp": (
        "swarmctl cp web.1:/etc/app ./app",
        "swarmctl cp ./app web.1:/etc/",
        "swarmctl cp web.1:/var/log - | tar t",
    ),
    "swarmctl port-forward": (
        "swarmctl port-forward db 5432",
        "swarmctl port-forward web.1 8080:80",
        "swarmctl port-forward db 15432:5432",
    ),
    "swarmctl stats": (
        "swarmctl stats web",
        "swarmctl stats web api",
        "swarmctl stats --no-stream web.1",
        "swarmctl stats --since 24h web",
    ),
    "swarmctl top": (
        "swarmctl top",
        "swarmctl top --no-stream",
    ),
    "swarmctl dashboard": (
        "swarmctl dashboard",
        "swarmctl dashboard --no-browser",
    ),
    "swarmctl rebalance": (
        "swarmctl rebalance --dry-run",
        "swarmctl rebalance",
        "swarmctl rebalance --parallelism 2 web api",
    ),
    "swarmctl context add": (
        "swarmctl context add prod ssh://root@m1,m2,m3",
        "swarmctl context add prod --credential ana.credential",
        "swarmctl context add mine ssh://ana@m1/home/ana/swarm/n1/control.sock",
    ),
    "swarmctl registry login": (
        "swarmctl registry login ghcr.io",
        "swarmctl registry login --stack shop --username ci --password-stdin ghcr.io < token.txt",
    ),
    "swarmctl quota set": (
        "swarmctl quota set site --cpu 4 --memory 8GiB --tasks 20 --objects 50",
        "swarmctl quota set 'site-pr-*' --memory 4GiB --services 12",
        "swarmctl quota set site --cpu unlimited",
    ),
    "swarmctl user update": (
        "swarmctl user update ana --role operator --stack site --stack blog",
        "swarmctl user update ana --role admin --all-stacks",
    ),
    "swarmctl user create": (
        "swarmctl user create ana --role viewer --output ana.credential",
        "swarmctl user create ci --role operator --stack site --ttl 365d --output ci.credential",
        "swarmctl user create previews --role operator --stack 'pr-*' --output previews.credential",
        "swarmctl user create ana --role admin --ttl 8h --output ana.credential",
    ),
    "swarmctl why": (
        "swarmctl why",
        "swarmctl why web",
        "swarmctl why n2",
    ),
    "swarmctl history": (
        "swarmctl history web",
        "swarmctl history --related web",
        "swarmctl history --last 5 n2",
    ),
    "swarmctl events": (
        "swarmctl events",
        "swarmctl events --since 2h --no-follow",
        "swarmctl events --type task --service web",
    ),
    "swarmctl backup enable": (
        "swarmctl backup enable sftp://bob@nas/backups --kit ~/recovery.kit --backup-secret SSH_KEY=nas-key",
        "swarmctl backup enable --kit ~/recovery.kit",
    ),
    "swarmctl backup create": (
        "swarmctl backup create --passphrase-file /etc/swarm.passphrase swarm.backup",
        'swarmctl backup create "swarm-$(date +%F).backup"',
        "swarmctl backup create --force swarm.backup",
    ),
    "swarmctl backup restore": (
        "swarmctl backup restore --passphrase-file /etc/swarm.passphrase swarm.backup",
        "swarmctl backup restore --dry-run swarm.backup",
        "swarmctl backup restore swarm.backup",
    ),
}
"""Usage examples for the help output, keyed by command. The commands that new users need first have three examples."""

_SERVICE_FLAG_GROUPS = (
    (
        "workload",
        "name mode replicas driver driver-opt image entrypoint args env env-file user group workdir hostname",
    ),
    ("workload", "tty open-stdin init label container-label with-registry-auth resolve-image no-resolve-image"),
    ("autoscaling", "target scale-down-delay metric"),
    ("networking", "publish network endpoint-mode host dns dns-search dns-option"),
    ("files and data", "secret config mount read-only"),
    ("placement", "constraint placement affinity anti-affinity replicas-max-per-node priority rebalance"),
    ("placement", "depends-on generic-resource device"),
    ("resources", "limit reserve memory oom-score-adj ulimit sysctl"),
    ("security", "isolation cap security-opt privileged no-new-privileges"),
    ("health checks", "health no-healthcheck"),
    ("stop and restart", "stop restart"),
    ("updates", "update force"),
    ("rollbacks", "rollback"),
    ("jobs", "max-concurrent schedule"),
    ("logs", "log"),
    ("waiting and output", "detach quiet timeout stable json"),
)
_CLUSTER_FLAG_GROUPS = (
    ("join tokens and keys", "rotate-join-token token-ttl token-uses autolock rotate-unlock-key"),
    ("join tokens and keys", "cert-expiry external-ca"),
    ("nodes and tasks", "task-history-limit dispatcher-heartbeat archive-nodes-after remove-nodes-after"),
    ("scheduling", "pin-volumes max-evictions rebalance cpu-overcommit memory-overcommit"),
    ("networks and published ports", "default-addr-pool ingress overlay-encryption acme"),
    ("container logs", "log"),
    ("email alerts", "mail"),
    ("Raft store", "snapshot-interval max-snapshots slow-follower-entries"),
    ("other", "json"),
)
_NODE_FLAG_GROUPS = (
    (
        "this node",
        "detach settings-file reset-options state-dir hostname availability generic-node-resources log-level",
    ),
    ("joining a cluster", "join-addr join-token join-token-file"),
    ("addresses and ports", "listen-remote-api advertise-remote-api listen-control-api mesh-port overlay-port"),
    ("creating a cluster", "default-addr-pool external-ca autolock force-new-cluster"),
    ("locked managers", "unlock-key"),
    ("logs of removed tasks", "task-log-age task-log-size"),
    ("dashboard, metrics, and traces", "listen-http http listen-metrics listen-discovery listen-dns listen-debug"),
    ("dashboard, metrics, and traces", "trace-endpoint"),
    ("other", "json engine-addr heartbeat-tick election-tick restart-grace no-fork log-format log-file log-files"),
)
_GROUPS = {
    "swarmctl service create": _SERVICE_FLAG_GROUPS,
    "swarmctl service update": _SERVICE_FLAG_GROUPS,
    "swarmctl cluster update": _CLUSTER_FLAG_GROUPS,
    "supervisor up": _NODE_FLAG_GROUPS,
    "supervisor doctor": _NODE_FLAG_GROUPS,
}
"""For each command, the section titles of its help output and the flags in each section.

A name matches all flags with that prefix: ``health`` matches ``--health-cmd``.
"""

_VALUES = {
    "DURATION": "90s, 5m, 1h30m",
    "SIZE": "64m, 1.5g",
    "RATIO": "0 to 1, such as 0.2",
    "HOST:PORT": "0.0.0.0:4242, [fd00::5]:4242",
}
_SETTINGS = {
    "_addr": "HOST:PORT",
    "_api": "HOST:PORT",
    "_metrics": "HOST:PORT",
    "_debug": "HOST:PORT",
    "_discovery": "HOST:PORT",
    "_dns": "HOST:PORT",
    "_http": "HOST:PORT|unix:///PATH",
    "_dir": "DIR",
    "_file": "FILE",
    "_port": "PORT",
    "_tick": "TICKS",
    "_token": "TOKEN",
    "_key": "KEY",
    "_pool": "RANGE",
    "_endpoint": "URL",
    "_level": "LEVEL",
    "_ca": "SIGNER",
    "_resources": "KIND=NUMBER",
    "_grace": "DURATION",
    "_age": "DURATION",
    "_size": "SIZE",
    "_format": "FORMAT",
    "_files": "NUMBER",
}
_METAVAR_OVERRIDES = {"hostname": "NAME", "availability": "AVAILABILITY", "engine_addr": "unix:///PATH"}
_METAVAR_OVERRIDES["listen_control_api"] = "PATH"


def setting_metavar(setting: str) -> str:
    """Return the metavar of a node setting's flag."""
    ends = (value for end, value in _SETTINGS.items() if setting.endswith(end))
    return _METAVAR_OVERRIDES.get(setting) or next(ends, "VALUE")


def format_help_page(parser: argparse.ArgumentParser) -> str:
    formatter = parser._get_formatter()
    formatter.add_usage(_format_usage_line(parser), parser._actions, parser._mutually_exclusive_groups)
    formatter.add_text(parser.description)
    for title, actions in _group_arguments_by_section(parser):
        formatter.start_section(title)
        formatter.add_arguments(actions)
        formatter.end_section()
    formatter.add_text(parser.epilog)
    return formatter.format_help() + "".join(_format_help_footer(parser))


def _format_usage_line(parser: argparse.ArgumentParser) -> str | None:
    """Return the usage line, or None to let argparse list every flag of a command that has few."""
    if parser.usage or parser.prog not in _GROUPS:
        return parser.usage
    positionals = [f"[{action.metavar}]" for action in parser._actions if not action.option_strings]
    return " ".join((parser.prog, "[flags]", *positionals))


def _group_arguments_by_section(parser: argparse.ArgumentParser) -> Iterator[tuple[str | None, list[argparse.Action]]]:
    """Yield each section's title and arguments: positional arguments first, then the flag groups in order."""
    groups = _GROUPS.get(parser.prog)
    if groups is None:
        yield from ((group.title, group._group_actions) for group in parser._action_groups)
        return
    yield "positional arguments", [action for action in parser._actions if not action.option_strings]
    found: dict[str | None, list[argparse.Action]] = {title: [] for title, _ in groups}
    title = "other"
    found.setdefault(title, [])
    for action in parser._actions:
        if action.option_strings:
            # A flag that isn't in any group goes in the same section as the previous flag.
            title = next((title for title, names in groups if _is_in_group(action, names)), title)
            found[title].append(action)
    yield from found.items()


def _is_in_group(action: argparse.Action, names: str) -> bool:
    flag = next(name for name in action.option_strings if name.startswith("--"))
    return any(flag == f"--{name}" or flag.startswith(f"--{name}-") for name in names.split())


def _format_help_footer(parser: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the sections with value formats and examples."""
    metavars = {str(action.metavar) for action in parser._actions if action.help != argparse.SUPPRESS}
    values = [(value, text) for value, text in _VALUES.items() if value in metavars]
    if values:
        yield "\nvalues:\n" + "".join(f"  {value:<10} {text}\n" for value, text in values)
    examples = EXAMPLES.get(parser.prog, ())
    if examples:
        yield "\nexamples:\n" + "".join(f"  {wrap_example_command(example)}\n" for example in examples)


def wrap_example_command(example: str) -> str:
    """Wrap a long example after ``--`` with a line continuation, so that it can still be pasted."""
    return re.sub(r"((?<= --)|(?= --after )) ", " \\\\\n      ", example) if len(example) > 100 else example
