"""Finds the changes between two outputs of ``programs/public_surface.py`` that can break a program."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

Entry = dict[str, Any]


class SurfaceComparison:
    """Follows the same attributes in both versions, so that a class that isn't exported can have another name."""

    def __init__(self, old: Entry, new: Entry) -> None:
        self._old, self._new = old, new
        exports = (root for path, root in old["roots"].items() if "()" not in path and "positional" not in root)
        self._exported = [old["classes"][key] for root in exports for key in root.get("types", ())]
        self._compared: set[tuple[str, str, str]] = set()

    def find_breaks(self) -> set[str]:
        return {
            *self._compare_members("", self._old["roots"], self._new["roots"]),
            *self._find_protocol_breaks(),
            *self._find_command_breaks(),
            *self._find_exit_code_breaks(),
            *(f"{name}: removed" for name in set(self._old["names"]) - set(self._new["names"])),
        }

    def _find_protocol_breaks(self) -> Iterator[str]:
        for name, old in self._old["methods"].items():
            new = self._new["methods"].get(name)
            if new is None or new["kind"] != old["kind"] or set(old["roles"]) - set(new["roles"]):
                yield f"method {name}: removed or restricted"
                continue
            for part in sorted(old.keys() & {"request", "reply", "item"}):
                yield from self._compare_types(f"method {name}", old[part], new[part], part)

    def _find_command_breaks(self) -> Iterator[str]:
        for command, old in self._old["commands"].items():
            if (new := self._new["commands"].get(command)) is None:
                yield f"{command}: removed"
                continue
            yield from (f"{command} {flag}: removed" for flag in old.keys() - new.keys())
            for flag, after in new.items():
                before = old.get(flag, {"nargs": after["nargs"], "choices": after["choices"], "is_required": False})
                if after["is_required"] and not before["is_required"] and after["nargs"] not in ("*", "..."):
                    yield f"{command} {flag}: required"
                if after["nargs"] != before["nargs"] and not _is_wider(flag, before["nargs"], after["nargs"]):
                    yield f"{command} {flag}: takes another number of values"
                if after["choices"] and not set(before["choices"] or ["any"]) <= set(after["choices"]):
                    yield f"{command} {flag}: has fewer choices"

    def _find_exit_code_breaks(self) -> Iterator[str]:
        for program, old in self._old["exit_codes"].items():
            new = self._new["exit_codes"][program]
            for name, code in old.items():
                if new.get(name, code) != code or code not in new.values():
                    yield f"{program} exit code {code}: changed"

    def _compare_members(self, prefix: str, old: Entry, new: Entry) -> Iterator[str]:
        for name, before in sorted(old.items()):
            path = prefix + name
            if (after := new.get(name)) is None:
                yield f"{path}: removed"
                continue
            if before.get("value") != after.get("value"):
                yield f"{path}: has another value"
            if "positional" in before:
                yield from _compare_signatures(path, before, after)
            yield from self._compare_types(path, before.get("types", []), after.get("types", []), "python")

    def _compare_types(self, path: str, old_keys: list[str], new_keys: list[str], use: str) -> Iterator[str]:
        """Compare the classes of two annotations. ``use`` is ``python``, or the part of a method that they encode."""
        candidates = {key: self._new["classes"][key] for key in new_keys}
        for index, old_key in enumerate(old_keys):
            old = self._old["classes"][old_key]
            same = [key for key, new in candidates.items() if _identify(new) == _identify(old)]
            if not (matches := same or new_keys[index : index + 1]):
                yield f"{path}: no longer has the type {old['name']}"
            elif (old_key, matches[0], use) not in self._compared:
                self._compared.add((old_key, matches[0], use))
                new = candidates[matches[0]]
                yield from self._compare_classes(old, new) if use == "python" else self._compare_wire(old, new, use)

    def _compare_classes(self, old: Entry, new: Entry) -> Iterator[str]:
        name = new["name"]
        yield from self._compare_members(f"{name}.", old["members"], new["members"])
        yield from (f"{name}: no JSON key {key}" for key in old.get("wire", {}).keys() - new.get("wire", {}).keys())
        yield from (f"{name}.{each}: new in the protocol" for each in set(new["abstract"]) - set(old["abstract"]))
        if "Exception" in old["bases"]:
            yield from (f"{name}: isn't a {base}" for base in set(old["bases"]) - set(new["bases"]))
        if any(old is each for each in self._exported) and "constructor" in old:
            yield from _compare_signatures(f"{name}()", old["constructor"], new.get("constructor", {}))

    def _compare_wire(self, old: Entry, new: Entry, use: str) -> Iterator[str]:
        name, before, after = new["name"], old.get("wire", {}), new.get("wire", {})
        values = [{each["value"] for each in kind["members"].values() if "value" in each} for kind in (old, new)]
        yield from (f"{name}: no wire value {value}" for value in values[0] - values[1])
        if (old.get("tag"), old.get("is_array")) != (new.get("tag"), new.get("is_array")):
            yield f"{name}: has another encoding"
        if old.get("is_array") and list(after)[: len(before)] != list(before):
            yield f"{name}: has another order of fields"
        if use == "request":
            required = set(new.get("wire_required", ())) - set(old.get("wire_required", ()))
            yield from (f"{name}: requires the wire field {key}" for key in required)
        for key, field in before.items():
            if key in after:
                yield from self._compare_types(f"{name}.{key}", field["types"], after[key]["types"], use)
            else:
                yield f"{name}: no wire field {key}"


def _identify(kind: Entry) -> object:
    return kind.get("tag") or kind["name"]


def _is_wider(flag: str, before: object, after: object) -> bool:
    """Return whether an argument still accepts the same number of values."""
    if flag.startswith("#"):
        return after == "*" or (before is None and after in ("?", "+"))
    return before is None and after == "?"


def _compare_signatures(path: str, old: Entry, new: Entry) -> Iterator[str]:
    if "positional" not in new or old["is_async"] != new["is_async"] or set(old["variadic"]) - set(new["variadic"]):
        yield f"{path}: is called differently"
        return
    for name in (*old["required"], *old["defaults"]):
        if name not in (*new["required"], *new["defaults"]):
            yield f"{path}: no parameter {name}"
        elif name in old["defaults"] and old["defaults"][name] not in ("...", new["defaults"].get(name)):
            yield f"{path}: another default for {name}"
    if old["positional"] != new["positional"][: len(old["positional"])]:
        yield f"{path}: other positional parameters"
    yield from (f"{path}: requires {name}" for name in set(new["required"]) - set(old["required"]))
