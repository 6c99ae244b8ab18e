"""Groups and counts values by key, in any order of keys, unlike ``itertools.groupby``."""

from collections.abc import Iterable


def group_values[KeyT, ValueT](pairs: Iterable[tuple[KeyT, ValueT]]) -> dict[KeyT, list[ValueT]]:
    """Return the values of each key. Keys and values stay in the order in which they first appear."""
    groups: dict[KeyT, list[ValueT]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def release_count[KeyT](counts: dict[KeyT, int], key: KeyT) -> None:
    """Decrement a key's count, and remove the key at zero, so that past keys don't accumulate."""
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
