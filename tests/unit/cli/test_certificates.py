"""Tests for certificates in `node ls`: their remaining validity, and warnings about overdue renewals."""

from __future__ import annotations

from swarmbus.cli.formatting.certificates import NAMED_MAX, format_certificate_expiry_cell, format_renewal_warnings
from swarmbus.kit.model.ids import NodeId
from swarmbus.kit.model.objects import Node, NodeCertificate, NodeDescription

DAY = 86_400.0
NOW = 1_000 * DAY


def node(name: str, left_days: float, life_days: float = 90.0) -> Node:
    ends = NOW + left_days * DAY
    certificate = NodeCertificate(issued_at=ends - life_days * DAY, not_after=ends)
    return Node(id=NodeId(name), description=NodeDescription(hostname=name), certificate=certificate)


def test_node_list_flags_certificate_when_renewal_is_overdue() -> None:
    assert [format_certificate_expiry_cell(node("n", left), NOW).text for left in (89, 18.1, 17.9, 1, -1)] == [
        "12 weeks", "2 weeks", "2 weeks !", "1 day !", "expired",
    ]  # fmt: skip
    assert format_certificate_expiry_cell(Node(id=NodeId("n")), NOW).text == ""


def test_renewal_warning_threshold_scales_with_certificate_lifetime() -> None:
    assert format_renewal_warnings([node("n", 0.02, life_days=1 / 24)], NOW) == []


def test_warnings_list_most_urgent_nodes_and_count_others() -> None:
    late = [node(f"n{left}", left) for left in range(NAMED_MAX + 2)]
    lines = format_renewal_warnings([*late, node("well", 80), node("gone", -3)], NOW)
    assert lines[0].startswith("warning: the certificate of gone expired 3 days ago")
    assert "n1 expires in 1 day and was not renewed in time" in lines[2]
    assert len(lines) == NAMED_MAX + 1
    assert lines[-1].endswith("3 more nodes")
