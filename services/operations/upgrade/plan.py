"""Decides the order in which nodes are upgraded, and what blocks an upgrade."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.liveness import is_leader_node, is_node_ready
from swarmbus.kit.model.objects import Node, format_node_name
from swarmbus.kit.model.previous_release.wire_names import VERSION_CAPABILITIES
from swarmbus.kit.model.states import Reachability, Role
from swarmbus.kit.model.status.node_status_messages import format_node_state
from swarmbus.kit.model.value import FrozenStruct
from swarmbus.operations.provision.install_archive import TargetPlatform, find_platform_blocker, find_unsupported_reason
from swarmbus.operations.ssh.command import PYTHON_MIN

_PYTHON: Final = "Python {}.{}".format(*PYTHON_MIN)
_FORMER_DEPENDENCIES: Final = frozenset({"backports-zstd"})
"""The compiled packages that only 0.5.0 needs."""


class RunningNode(FrozenStruct):
    """A running node, as discovered on its host. See ``remote_upgrade.describe_running_node``."""

    python: str
    state_dir: str
    pid: int
    """0 if the node has stopped in the middle of an upgrade."""
    owner: tuple[int, int]
    """The user and group IDs of the node's processes."""
    unit: str
    """The node's systemd unit, or empty if the node was started manually."""
    may_restart: bool
    home: str
    kind: str
    """How swarmbus is installed: ``environment`` (a virtual environment), ``deb``, ``checkout``, or ``system``."""
    release: str
    """The digest of the installed release."""
    runs: str
    """The digest of the release that the node was started with, or empty if that is unknown."""
    system: TargetPlatform
    held: frozenset[str] = frozenset()
    """The dependencies, of those that the client queried, that the host already has with identical contents."""
    key_proof: str | None = None
    """Evidence that the node has its private key.

    Set only if another user runs the node; see ``discovery.compute_key_possession_proof``.
    """
    has_previous: bool = False
    """Whether an interrupted upgrade has left the previous release on the host."""
    needs_python_copy: bool = False
    """Whether the installation has no copy of the host's Python, or an outdated one."""
    uploaded_python: tuple[int, ...] = ()
    """The full version of the installation's Python, if that was uploaded."""
    host_python: tuple[int, ...] = ()
    """The minor version of the best Python on the host, if an installation can use it."""
    compiled: frozenset[str] = frozenset()
    """The installed packages that only work with the installation's version of Python."""
    uses_system_packages: bool = False
    runs_former_python: bool = False
    """Whether the installation has moved to another Python since the node started."""

    @property
    def has_old_python(self) -> bool:
        """Whether the upgrade must replace the installation's Python. A .deb contains its own."""
        return self.kind != "deb" and (3, 0) < self.system.python < PYTHON_MIN

    @property
    def needs_python_upload(self) -> bool:
        return self.has_old_python and self.host_python < PYTHON_MIN

    @property
    def target_system(self) -> TargetPlatform:
        """The installation's platform after the upgrade."""
        if not self.has_old_python:
            return self.system
        major, minor = max(self.host_python, PYTHON_MIN)
        return self.system._replace(python=(major, minor))


class TargetRelease(FrozenStruct):
    """The release to upgrade to."""

    digest: str
    has_package: bool
    """Whether a .deb of the release is available."""
    packages: frozenset[str] = frozenset()
    """The names of the packages that it installs."""


def upgrade_sort_key(node: Node, holders: Container[NodeId] = ()) -> tuple[bool, bool, bool]:
    """Return a sort key that puts workers first, where a bad release does the least harm, and the leader last.

    Among the workers and among the other managers, the nodes in ``holders``, which run a lease holder, come last.
    """
    return node.role is Role.MANAGER, is_leader_node(node), node.id in holders


def has_rejoined(node: Node) -> bool:
    """Return whether a node is ready and, if it is a manager, reachable."""
    votes = node.manager_status is None or node.manager_status.reachability is Reachability.REACHABLE
    return is_node_ready(node) and votes


def find_restart_blocker(node: Node, others: Iterable[Node]) -> str:
    """Return the reason that a node must not be restarted now, or an empty string if it can be."""
    if not has_rejoined(node):
        return f"{format_node_name(node)} is {format_node_state(node).lower()}: recover it first, or specify the nodes to upgrade"
    if node.role is Role.MANAGER:
        unavailable = [
            format_node_name(each) for each in others if each.role is Role.MANAGER and not has_rejoined(each)
        ]
        if unavailable:
            return f"{', '.join(unavailable)} cannot vote, so {format_node_name(node)} must keep running"
    return ""


def find_version_blocker(nodes: Iterable[Node], selected: Container[NodeId]) -> str:
    """Return why a cluster is too old for a rolling upgrade, or an empty string. A selected worker can have any version."""
    remaining = (
        node for node in nodes if has_rejoined(node) and (node.role is Role.MANAGER or node.id not in selected)
    )
    names = [
        format_node_name(node) for node in remaining if VERSION_CAPABILITIES[-1] not in node.description.engine.plugins
    ]
    if not names:
        return ""
    return f"upgrade {', '.join(names)} to 0.5.0 first, with that version's swarmctl: a rolling upgrade cannot skip it"


def find_upgrade_blocker(node: RunningNode, release: TargetRelease) -> str:
    """Return the reason that a host can't be upgraded, with a remedy, or an empty string if it can be or already is."""
    if node.runs == node.release == release.digest:
        return ""
    if not node.may_restart:
        return (
            f"the node runs as the systemd unit {node.unit}, which you have no permission to restart: upgrade it "
            "on its host, or use --user root"
        )
    if node.has_old_python and (why := _find_python_blocker(node, release)):
        return why
    if node.release == release.digest:
        return ""
    if node.kind == "checkout":
        return "the node runs from a checkout: update the checkout, and run this command again"
    if node.kind == "system":
        return (
            f"swarmbus is not installed in a virtual environment: install the new version for {node.python}, and "
            "run this command again"
        )
    if node.kind == "deb":
        why = (
            "swarmbus was installed from a .deb: pass the new package with --package, or install it on the host and "
            "run this command again"
        )
        return "" if release.has_package else why
    return (
        why := find_unsupported_reason(node.target_system)
    ) and f"{why}. Alternatively, install the new version on the host, and run this command again"


def _find_python_blocker(node: RunningNode, release: TargetRelease) -> str:
    """Return the reason that an upgrade can't move an installation to a newer Python, or an empty string."""
    problem = "the node runs on Python {}.{}, but this version needs {}".format(*node.system.python, _PYTHON)
    remedy = f"install this version in a new virtual environment of {_PYTHON}, and restart the node from there"
    if node.kind != "environment" or node.uses_system_packages:
        kind = "a checkout" if node.kind == "checkout" else "an installation that uses the system's packages"
        return f"{problem}, and cannot replace the Python of {kind}: {remedy}"
    if names := ", ".join(sorted(node.compiled - release.packages - _FORMER_DEPENDENCIES)):
        return (
            f"{problem}, and these packages in {node.home} are compiled for the old one: {names}. Uninstall them, run "
            f"this command again, and reinstall them. Alternatively, {remedy}"
        )
    if node.needs_python_upload and (why := find_platform_blocker(node.system)):
        return f"{problem}, and {why}. Alternatively, {remedy}"
    return ""
