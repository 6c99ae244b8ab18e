"""Builds the notice that a stopping node sends to the cluster and to its own processes, which states whether and when
it will return.
"""

from __future__ import annotations

from swarmbus.kit.messages.supervise import ShutdownNotice, StopRequest


def build_shutdown_notice(
    request: StopRequest, *, grace_s: float, tasks_keep_running: bool, failed: bool
) -> ShutdownNotice:
    """Return the shutdown notice. ``grace_s`` is the node's configured restart grace period.

    If the node failed or its tasks stop with it, the notice has no return time. The cluster then reschedules its tasks
    after the same timeout as for an unresponsive node.
    """
    if request.ends_tasks or failed or not tasks_keep_running:
        return ShutdownNotice()
    return ShutdownNotice(back_within_s=request.back_within_s or grace_s)
