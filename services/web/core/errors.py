"""Converts swarmbus errors to Docker's HTTP statuses and messages."""

from __future__ import annotations

import re
from collections.abc import Iterable

from swarmbus.kit import errors
from swarmbus.spec.json import BadRequest


class NetworkNameTaken(errors.AlreadyExists):
    """A network with this name already exists. Docker's daemon reports this error without an RPC code."""


class PredefinedNetworkError(errors.PermissionDenied):
    """The operation isn't allowed on a predefined network. Docker's daemon reports this error without an RPC code."""


class WrongNodeStateError(errors.Unavailable):
    """This node isn't in the state that the request requires, and waiting for the cluster won't change that."""


class NoLeader(errors.Unavailable):
    """The cluster can't respond because it has no quorum."""


_STATUS: tuple[tuple[type[errors.SwarmError], int, str], ...] = (
    (BadRequest, 400, ""),
    (errors.InvalidArgument, 400, "InvalidArgument"),
    (errors.FailedPrecondition, 400, "FailedPrecondition"),
    (errors.NotFound, 404, ""),
    (NetworkNameTaken, 409, ""),
    (errors.AlreadyExists, 409, "AlreadyExists"),
    (errors.Conflict, 500, "Unknown"),
    (PredefinedNetworkError, 403, ""),
    (errors.PermissionDenied, 403, "PermissionDenied"),
    (errors.Unauthenticated, 401, "Unauthenticated"),
    (errors.ResourceExhausted, 503, "ResourceExhausted"),
    (NoLeader, 500, "Unknown"),
    (errors.Unavailable, 503, ""),
    (errors.DeadlineExceeded, 504, "DeadlineExceeded"),
    (errors.Cancelled, 499, "Canceled"),
    (errors.Unimplemented, 501, ""),
)
OUT_OF_SEQUENCE = "update out of sequence"


def to_http_error(error: errors.SwarmError) -> tuple[int, str]:
    """Return the HTTP status and message.

    Like Docker's daemon, include the RPC code of errors that come from a manager.
    """
    for kind, status, code in _STATUS:
        if isinstance(error, kind):
            text = OUT_OF_SEQUENCE if kind is errors.Conflict else _format_message(error)
            return status, f"rpc error: code = {code} desc = {text}" if code else text
    return 500, f"rpc error: code = Internal desc = {error}"


def _format_message(error: errors.SwarmError) -> str:
    if (found := error.details.dependents) is not None and found.target_type == "network":
        return f"network {found.target} is in use by service {found.names}"
    # Clients search for Docker's wording. A port conflict is stored as text with its transaction's result.
    return re.sub(
        r"\bport (\d+)/\w+ is already published by service", r"port '\1' is already in use by service", str(error)
    )


def make_no_leader_error(missing: str) -> NoLeader:
    return NoLeader(
        "The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half"
        " of the managers are online."
        f" Currently, {missing}"
    )


def make_not_a_manager_error(managers: Iterable[str]) -> WrongNodeStateError:
    known = ", ".join(managers)
    return WrongNodeStateError(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run"
        " this command on a manager node"
        + (f" ({known})" if known else "")
        + " or promote the current node to a manager."
    )


def make_already_in_swarm_error(state_dir: str, command: str) -> WrongNodeStateError:
    return WrongNodeStateError(
        f"This node is already part of a swarm. On its host, run `supervisor leave --state-dir {state_dir}` to "
        f"leave, and then `{command}` to start or join another one."
    )


def make_not_found_error(noun: str, ref: str) -> errors.NotFound:
    return errors.NotFound(f"{noun} {ref} not found")


def make_name_conflict_error(noun: str, name: str) -> errors.AlreadyExists:
    return errors.AlreadyExists(f"name conflicts with an existing object: {noun} {name} already exists")


def make_in_use_error(noun: str, name: str, error: errors.InvalidArgument) -> errors.InvalidArgument:
    """Return Docker's error for an object that services still use."""
    found = error.details.dependents
    if found is None:
        return error
    return errors.InvalidArgument(f"{noun} '{name}' is in use by the following {found.noun}: {found.names}")


def make_immutable_data_error(noun: str, error: errors.InvalidArgument) -> errors.InvalidArgument:
    """Return Docker's error for changing the data of a secret or config, with a hint.

    Other errors are returned unchanged.
    """
    if all(problem.path != "spec" for problem in error.problems):
        return error
    return errors.InvalidArgument(
        f"only updates to Labels are allowed; `swarmctl {noun} rotate` creates a new version of a {noun}"
    )
