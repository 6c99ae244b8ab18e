"""The base classes of frozen, keyword-only structs. Model objects and messages derive from ``Value``."""

from __future__ import annotations

from typing import Any, dataclass_transform

import msgspec


class _KeywordOnly(msgspec.StructMeta):
    """Makes ``kw_only`` the default, because a struct doesn't inherit that option from its base."""

    def __new__(cls, *definition: Any, kw_only: bool = True, **options: Any) -> _KeywordOnly:
        return super().__new__(cls, *definition, kw_only=kw_only, **options)


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(msgspec.field,))
class FrozenStruct(msgspec.Struct, metaclass=_KeywordOnly, frozen=True):
    """A struct whose subclasses are frozen and take only keyword arguments."""


class Value(FrozenStruct, omit_defaults=True, gc=False):
    """An immutable record. Fields that equal their default are omitted on the wire, so new fields need defaults.

    ``gc=False`` keeps millions of values out of garbage collection passes, so values must never form reference cycles.
    """
