"""Generates a month's steps, and reduces a failing month.

A step is a line: a method of ``Owner`` and its arguments. In ``A & SECONDS & B``, B starts that long after A. A step
that doesn't apply is skipped, so any selection of a month's steps is also a month.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

FLAWS = ("web", "late", "errors", "worker", "migration", "build")
PROCESSES = ("dispatcher", "raft", "agent", "gateway", "runner", "ca")
VALUES = ("plain", "quoted", "lines")


def generate_steps(rng: random.Random, count: int) -> list[str]:
    def pick(*choices: object) -> object:
        return rng.choice(choices)

    def site() -> object:
        return pick("shop", "shop", "stage")

    def release(name: object) -> object:
        return pick(
            f"push {name} good",
            f"push {name} {pick(*FLAWS)}",
            f"set {name} GREETING {pick(*VALUES, 'crash')}",
            f"set {name} VITE_API_URL plain",
            pick(f"scale {name} {pick(1, 2, 3)}", f"restart {name}"),
        )

    def overlap(name: object, second: object) -> str:
        return f"{release(name)} & {rng.uniform(0.3, 9):.1f} & {second}"

    def host() -> int:
        return rng.randrange(3)

    weighted: list[tuple[int, Callable[[], object]]] = [
        (10, lambda: release(site())),
        (4, lambda: overlap(name := site(), release(name))),
        (3, lambda: overlap(site(), f"interrupt {pick('INT', 'KILL')}")),
        (3, lambda: overlap(site(), f"kill {pick(*PROCESSES)} {host()}")),
        (1, lambda: overlap(site(), f"reboot {host()}")),
        (3, lambda: f"roll_back {site()}"),
        (3, lambda: f"inspect {site()}"),
        (2, lambda: f"upload {site()}"),
        (2, lambda: f"domain {site()} {pick('add', 'add', 'rm')} {pick('a', 'b')}"),
        (2, lambda: f"protect {site()}"),
        (2, lambda: f"promote {pick('same', 'other')}"),
        (1, lambda: "copy_variables"),
        (1, lambda: f"overflow {site()}"),
        (1, lambda: f"maintain {site()}"),
        (1, lambda: f"poison {site()}"),
        (1, lambda: f"restore {site()}"),
        (1, lambda: f"remove {site()} {pick('intact', 'intact', 'interrupted', 'lost')}"),
        (1, lambda: f"drain {host()}"),
        (1, lambda: f"{pick('reboot', 'disconnect')} {host()}"),
        (1, lambda: "break_storage"),
        (1, lambda: f"recover {pick('intact', 'emptied', 'rehearsal')}"),
    ]
    weights, builders = zip(*weighted, strict=True)
    steps = [str(build()) for build in rng.choices(builders, weights, k=count)]
    return [*["add_node"] * pick(0, 0, 1, 2), *steps]


def reduce_steps(steps: Sequence[str], fails: Callable[[list[str]], bool], attempts: int) -> list[str]:
    """Return the shortest failing selection that these attempts find. The last step failed, so it stays."""
    shortest, size = list(steps), len(steps) - 1
    while size:
        start = 0
        while start < len(shortest) - 1 and attempts:
            attempts -= 1
            shorter = [*shortest[:start], *shortest[min(start + size, len(shortest) - 1) :]]
            if fails(shorter):
                shortest = shorter
            else:
                start += size
        size //= 2
    return shortest
