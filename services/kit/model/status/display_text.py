"""Rewrites stored status messages for display.

The stored text can't be changed, because other releases or scripts parse it. If you have a typed reason, use
``reasons.describe_reason`` instead.
"""

from __future__ import annotations

_REPLACEMENTS = {
    "no node may run a new task beside the old ones, so slots stop before they start": (
        "no node can run an additional task, so each old task stops before its replacement starts"
    ),
    "old tasks run on until a node takes a new one": "old tasks keep running until a new task can be scheduled",
    "made room for service ": "preempted by service ",
    "rejected: no room": "rejected: not enough disk space",
    "two machines have the identity of this node": "two hosts are using this node's identity",
}


def format_status_message(text: str) -> str:
    """Return the display form of a stored status message.

    Never store or parse the result, or use it in API output.
    """
    for stored, displayed in _REPLACEMENTS.items():
        text = text.replace(stored, displayed)
    return text
