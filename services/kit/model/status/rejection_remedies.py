"""Suggests how to fix the cause for which a node rejected a task."""

from __future__ import annotations

import shlex

from swarmbus.kit.model.status.reasons import Reason, ReasonCode
from swarmbus.kit.model.status.remedy import Remedy, host_script, suggest


def suggest_rejection_fix(reason: Reason, service_name: str) -> Remedy:
    """Return the remedy for a rejected task. It never ran, so it has no logs."""
    if reason.code is ReasonCode.DIRECTORY_MISSING:
        return suggest_directory_fix(reason.detail, reason.subject)
    if reason.code is ReasonCode.DIRECTORY_LOST:
        advice = f"mount the disk that has {reason.detail} on the task's node, and the task starts automatically. "
        return suggest(advice, _suggest_start_without_data(reason.detail))
    if reason.code is ReasonCode.HOST_VOLUME_DENIED:
        return suggest(f"as an admin, mount another volume, or review {service_name}, remove it, and deploy it again")
    return suggest("correct the service's settings, or fix the problem on the node")


def suggest_directory_fix(path: str, node: str) -> Remedy:
    """Return the remedy for a service that needs a node's directory. A task would start on a partial copy too."""
    return suggest(
        f"if {node} still has the data, let the service run there again. Or copy {path} to an available node, under "
        f"a temporary name until the copy is complete. ",
        _suggest_start_without_data(path),
    )


def _suggest_start_without_data(path: str) -> Remedy:
    quoted = shlex.quote(path)
    return suggest(
        "To start without the data, run ",
        host_script(f"mkdir -p {quoted} && touch {quoted}"),
        " on that node. For logs or a cache, set volume-pin=no,bind-create-src on the mount, or "
        "`bind: {x-pin: false, create_host_path: true}` in a stack file",
    )
