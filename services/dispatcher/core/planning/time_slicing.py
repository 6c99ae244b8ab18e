"""Cooperative time slicing. Long-running work is a generator that yields at safe points, so that other work can run.

A pass of the control loops works this way (see ``core/planning/loop_runner.py``). The dispatcher runs the generator for a
limited time before it lets the event loop run. Other callers run it to completion.

Invariant: the data that the work reads doesn't change until the work finishes, so the result doesn't depend on where it
pauses.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from itertools import islice

BATCH_SIZE = 500
"""The number of items to process between yields, for items that take one or two microseconds each."""


type Slices[ResultT] = Generator[None, None, ResultT]
"""A generator that does long-running work, yields wherever it can pause, and returns the result."""


def run_to_completion[ResultT](work: Slices[ResultT]) -> ResultT:
    """Run time-sliced work to completion without pausing."""
    while True:
        try:
            next(work)
        except StopIteration as done:
            result: ResultT = done.value
            return result


def iter_batches[ItemT](items: Iterable[ItemT]) -> Iterator[list[ItemT]]:
    """Yield items in batches, for work that pauses before each batch."""
    rest = iter(items)
    while batch := list(islice(rest, BATCH_SIZE)):
        yield batch
