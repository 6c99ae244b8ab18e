"""Summarizes the health of the whole cluster, for the headline of the dashboard and ``swarmctl top``."""

from __future__ import annotations

from collections.abc import Sequence

from swarmbus.kit.model.status.health_summary import BAD, DONE, GOOD, WAIT, WARN, format_count
from swarmbus.spec.json import Json

_NOUNS = ("service", "job", "system service")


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

    Services, jobs, and system services are counted separately, because the dashboard lists them separately.
    """
    present = [node for node in nodes if node["standing"] != DONE]
    down = sum(node["standing"] == BAD for node in present)
    groups = {noun: [each["standing"] for each in services if _classify_row(each) == noun] for noun in _NOUNS}
    converging = groups["service"].count(WAIT)
    unreachable = managers - reachable
    idle = sum(not each["waits"] for each in data)
    errors = [
        *(["no leader: tasks keep running, but changes are blocked"] if not leader else []),
        *([_format_n_of_total(down, len(present), "node", "down")] if down else []),
        *(
            _format_n_of_total(rows.count(BAD), len(rows), noun, "failing")
            for noun, rows in groups.items()
            if BAD in rows
        ),
    ]
    warnings = [
        *(
            [f"{unreachable} of {format_count(managers, 'manager')} {'is' if unreachable == 1 else 'are'} unreachable"]
            if unreachable
            else []
        ),
        *(format_attention_count(rows.count(WARN), noun) for noun, rows in groups.items() if WARN in rows),
        *([format_attention_count(idle, "volume")] if idle else []),
    ]
    if errors or warnings:
        health, text = BAD if errors else WARN, ", ".join([*errors, *warnings])
    elif converging:
        health, text = WAIT, f"{format_count(converging, 'service')} {'is' if converging == 1 else 'are'} converging"
    else:
        health, text = GOOD, _format_all_healthy_message(len(groups["service"]))
    facts = [
        f"{leader} is the leader" if leader else "",
        f"{reachable} of {format_count(managers, 'manager')} reachable",
        format_count(len(present), "node"),
        *(format_count(len(rows), noun) for noun, rows in groups.items() if rows or noun == "service"),
    ]
    return {"standing": health, "text": text[:1].upper() + text[1:], "facts": " · ".join(filter(None, facts))}


def format_attention_count(count: int, noun: str) -> str:
    return f"{format_count(count, noun)} {'needs' if count == 1 else 'need'} attention"


def _classify_row(service: Json) -> str:
    return "system service" if service["system"] else "job" if service["schedule"] else "service"


def _format_all_healthy_message(services: int) -> str:
    if not services:
        return "no services yet"
    return "the service is healthy" if services == 1 else f"all {services} services are healthy"


def _format_n_of_total(some: int, every: int, noun: str, how: str) -> str:
    return f"{some} of {format_count(every, noun)} {'is' if some == 1 else 'are'} {how}"
