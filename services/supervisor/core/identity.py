"""Decides how a node gets its identity, from the contents of its state directory and the user's options.

The shell calls this once at startup and executes the plan.

Invariants: existing files are used, completed, or rejected with a reason. They are never silently replaced.
"""

from __future__ import annotations

from swarmbus.kit.model.value import FrozenStruct


class ExistingStateFiles(FrozenStruct):
    root_certificate: bool = False
    root_key: bool = False
    node_certificate: bool = False
    node_key: bool = False
    store: bool = False
    """Whether ``raft/`` has content."""
    root_digest: str = ""
    """Digest of the root bundle, when there is one."""
    former_digests: frozenset[str] = frozenset()
    """The digests of the cluster's previous root certificates. An older join token can refer to one of them."""


class LoadIdentityPlan(FrozenStruct):
    """Use the identity on disk."""


class BootstrapClusterPlan(FrozenStruct):
    """Bootstrap a new cluster on this node."""


class JoinClusterPlan(FrozenStruct):
    """Join the cluster that the token identifies."""


class RejectStartupPlan(FrozenStruct):
    """Report an error without changing anything."""

    reason: str


class RequireJoinTokenPlan(FrozenStruct):
    """Change nothing, because the user specified a manager to join but no token."""


IdentityPlan = LoadIdentityPlan | BootstrapClusterPlan | JoinClusterPlan | RejectStartupPlan | RequireJoinTokenPlan

NO_TOKEN = (
    "is required because this state directory contains no node yet: to join, pass it with --join-token-file FILE "
    "(- for standard input) or in SWARMBUS_JOIN_TOKEN; `swarmctl cluster join-token -q worker` (or manager) "
    "prints it on a manager. To create a new cluster, omit --join-addr"
)
LEFT_CLUSTER = (
    "this host has left its cluster, so systemd doesn't create a new one: set the options to join a cluster, run "
    "`supervisor up --state-dir {state_dir}` to create one, or run `swarmctl uninstall`"
)
MISSING_NODE = (
    "the state directory {state_dir} contains no node, although this host had one: mount or restore the directory, "
    "and start the node again. If its data is permanently lost, delete {record} to start as a new node"
)
UNKNOWN_HISTORY = (
    "the state directory {state_dir} contains no node: mount or restore it. This unit never starts a new node, because "
    "it cannot record one in /etc/systemd/system: to create the node, run `supervisor up` once outside the unit"
)
MISSING_FILE_HINT = (
    "restore the missing file, or rename the state directory, which contains the volumes, and start again"
)


def choose_identity_source(found: ExistingStateFiles, *, token_digest: str, has_join_addr: bool) -> IdentityPlan:
    """Return the identity plan. ``token_digest`` is the root digest in the join token, or empty if there is no token.

    ``has_join_addr`` is whether the user specified a manager to join. A node that has an identity can be given that
    option at every start, and needs no token.
    """
    known = {"", found.root_digest, *found.former_digests}
    if found.root_certificate and token_digest not in known:
        return RejectStartupPlan(reason="this state directory and the join token belong to different clusters")
    if found.node_certificate:
        return _plan_load_if_files_complete(found)
    if found.store:
        return RejectStartupPlan(
            reason=f"raft/ contains a store, but certificates/swarm-node.crt is missing: {MISSING_FILE_HINT}"
        )
    if found.root_key and (token_digest or has_join_addr):
        return RejectStartupPlan(
            reason="certificates/swarm-root-ca.key is the root key of a new cluster, so this node cannot join another cluster"
        )
    if token_digest:
        return JoinClusterPlan()
    if found.root_certificate and not found.root_key:
        return RejectStartupPlan(
            reason="certificates/ has a root certificate but no node identity because a join was interrupted: pass "
            "--join-addr and --join-token again"
        )
    return RequireJoinTokenPlan() if has_join_addr else BootstrapClusterPlan()


class NodeHistory(FrozenStruct):
    """The evidence of whether a state directory without a node is new, or has lost its node."""

    state_dir: str
    record: str = ""
    """The path of the record, outside the state directory, that a systemd unit has had a node."""
    has_left: bool = False
    """Whether ``supervisor leave`` emptied the directory, which also proves that it is mounted."""
    is_unattended: bool = False
    """Whether systemd started the node, and not a user's ``supervisor up``."""
    can_record: bool = True
    """Whether an earlier start of this unit would have left a record."""


def new_node_error(history: NodeHistory, *, has_token: bool, has_join_addr: bool) -> str:
    """Return the reason that a directory without a node must not get a new one, or an empty string if it can.

    A new node would hide the missing data: a manager would serve an empty cluster, and a worker would join without its
    volumes. A token that a user passes is a request for a new node, but one in the unit's configuration isn't.
    """
    if history.has_left:
        is_bootstrap = history.is_unattended and not has_token and not has_join_addr
        return LEFT_CLUSTER.format(state_dir=history.state_dir) if is_bootstrap else ""
    if history.record and (history.is_unattended or not has_token):
        return MISSING_NODE.format(state_dir=history.state_dir, record=history.record)
    if history.is_unattended and not history.can_record:
        return UNKNOWN_HISTORY.format(state_dir=history.state_dir)
    return ""


def lost_store_error(found: ExistingStateFiles, *, is_manager: bool, knows_others: bool) -> str:
    """Return an error if this node is a manager that has lost its Raft store, or an empty string if it can start.

    An empty store isn't an error if the manager can still create one, because it may have been interrupted during its
    first start. The first manager of a cluster can do so if it has the root key. Any other manager can do so if it
    knows managers to join.
    """
    if not is_manager or found.store or found.root_key or knows_others:
        return ""
    return (
        "raft/ is empty although this node is a manager, and no other manager is known: starting would create an "
        "empty cluster with the old cluster's identity. Restore raft/, or restore state.json if there are other "
        "managers"
    )


def force_new_cluster_error(plan: IdentityPlan, *, is_manager: bool) -> str:
    """Return the reason that --force-new-cluster can't be used with this directory, or an empty string if it can."""
    match plan:
        case JoinClusterPlan():
            return "--force-new-cluster requires an existing cluster in this state directory: omit it to join a cluster"
        case BootstrapClusterPlan():
            return (
                "--force-new-cluster requires an existing cluster, but this state directory contains no node: check "
                "--state-dir, and that the directory is mounted"
            )
        case LoadIdentityPlan() if not is_manager:
            return "--force-new-cluster requires the state directory of a manager, but this node is a worker"
        case _:
            return ""


def _plan_load_if_files_complete(found: ExistingStateFiles) -> IdentityPlan:
    missing = [
        name
        for name, exists in (("swarm-node.key", found.node_key), ("swarm-root-ca.crt", found.root_certificate))
        if not exists
    ]
    if missing:
        return RejectStartupPlan(
            reason=f"certificates/swarm-node.crt exists without {' and '.join(missing)}: {MISSING_FILE_HINT}"
        )
    return LoadIdentityPlan()
