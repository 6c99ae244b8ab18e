"""Summarizes the health of the whole cluster, for the headline of the dashboard and ``swarmctl top``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, WAIT, WARN, format_count
from swarmbus.spec.json import Json


def summarize_cluster_health(
    *,
    leader: str,
    managers: int,
    reachable: int,
    nodes: Sequence[Json],
    services: Sequence[Json],
    data: Sequence[Json] = (),
) -> Json:
    """Return the cluster's overall health, a sentence that lists any problems, and a summary such as the leader and
    node count.
    """
    present = [node for node in nodes if node["standing"] != DONE]
    down = sum(node["standing"] == BAD for node in present)
    health_counts = Counter(service["standing"] for service in services)
    unreachable = managers - reachable
    idle = sum(not each["waits"] for each in data)
    errors = [
        *(["no leader: tasks keep running, but changes are blocked"] if not leader else []),
        *([_format_n_of_total(health_counts[BAD], len(services), "service", "failing")] if health_counts[BAD] else []),
        *([_format_n_of_total(down, len(present), "node", "down")] if down else []),
    ]
    warnings = [
        *(
            [f"{unreachable} of {format_count(managers, 'manager')} {'is' if unreachable == 1 else 'are'} unreachable"]
            if unreachable
            else []
        ),
        *(
            [
                f"{format_count(health_counts[WARN], 'service')} {'needs' if health_counts[WARN] == 1 else 'need'} attention"
            ]
            if health_counts[WARN]
            else []
        ),
        *([f"{format_count(idle, 'volume')} {'needs' if idle == 1 else 'need'} attention"] if idle else []),
    ]
    if errors or warnings:
        health, text = BAD if errors else WARN, ", ".join([*errors, *warnings])
    elif health_counts[WAIT]:
        health, text = (
            WAIT,
            f"{format_count(health_counts[WAIT], 'service')} {'is' if health_counts[WAIT] == 1 else 'are'} converging",
        )
    else:
        health, text = GOOD, _format_all_healthy_message(len(services))
    facts = [
        f"{leader} is the leader" if leader else "",
        f"{reachable} of {format_count(managers, 'manager')} reachable",
        format_count(len(present), "node"),
        format_count(len(services), "service"),
    ]
    return {"standing": health, "text": text[:1].upper() + text[1:], "facts": " · ".join(filter(None, facts))}


def _format_all_healthy_message(services: int) -> str:
    if not services:
        return "no services yet"
    return "the service is healthy" if services == 1 else f"all {services} services are healthy"


def _format_n_of_total(some: int, every: int, noun: str, how: str) -> str:
    return f"{some} of {format_count(every, noun)} {'is' if some == 1 else 'are'} {how}"
