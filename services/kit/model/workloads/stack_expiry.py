"""Defines the records and labels for stacks that expire automatically, such as a pull request's preview environment.

The expiry time is stored in an *expiry record*, which is one of the stack's configs. Every object that the deployment
created has a label that links it to the stack's expiry. Because the time is stored in only one place, it can be
changed, and it isn't rolled back with a service.

An object without the label isn't removed when the stack expires, even if it had the label in an earlier deployment.

A *group* is a set of objects that expires separately, inside a permanent stack or outside any stack. Its record is named
after the group, and the label of its objects names that record.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Final

from swarmbus.kit.model.objects import Config
from swarmbus.kit.model.problems import Problems
from swarmbus.kit.model.stacks import STACK_LABEL
from swarmbus.kit.model.storage.local_volumes import NAME_MAX, VolumeKey, get_volume_reference_names
from swarmbus.kit.model.syntax.wildcards import extract_slot_number
from swarmbus.kit.model.value import Value

EXPIRY_LABEL: Final = "swarmbus.ends"
"""The expiry label. On the expiry record, its value is the expiry time.

On other objects, it names the stack that they expire with.
"""
VOLUMES: Final = "swarmbus.ends.volumes"
"""The label on the expiry record that lists the local volumes to remove with the stack.

Each is written as ``docker/NAME`` or ``node/NAME``, and ``*`` matches a slot number.
"""
LEFT: Final = "swarmbus.ends.left"
"""The label on the expiry record that has the number of remaining objects while the stack is being removed."""
ANY_SLOT: Final = "*"
VOLUMES_MAX: Final = 1000
"""The maximum number of entries in the ``VOLUMES`` label.

If a stored label has more, the extra volumes aren't removed.
"""
_GROUP_SUFFIX: Final = ".ends"
_ENTRY_LENGTH_MAX: Final = NAME_MAX + len("docker/")
_TIME: Final = "%Y-%m-%d %H:%M:%S UTC"


class StackEnd(Value):
    """The contents of an expiry record."""

    stack: str
    at: float
    """The expiry time, in seconds since the Unix epoch."""
    volumes: tuple[str, ...] = ()
    group: str = ""
    """The name of the group that expires, or empty if the whole stack does. The stack of a group can be empty."""

    @property
    def time(self) -> str:
        return format_expiry_time(self.at)

    @property
    def labels(self) -> dict[str, str]:
        """Labels of the expiry record."""
        volumes = {VOLUMES: " ".join(self.volumes)} if self.volumes else {}
        stack = {STACK_LABEL: self.stack} if self.stack else {}
        return {**stack, EXPIRY_LABEL: self.time, **volumes}

    def includes(self, labels: Mapping[str, str]) -> bool:
        """Return whether an object with these labels expires with this record."""
        if not self.group:
            return expires_with_stack(labels, self.stack)
        return labels.get(STACK_LABEL, "") == self.stack and labels.get(EXPIRY_LABEL) == group_label_value(self.group)

    def includes_volume(self, key: VolumeKey) -> bool:
        """Return whether a local volume expires with the stack.

        Another stack's volume never does, even if it's listed.
        """
        name = get_volume_reference_names(key)[1]
        return has_stack_prefix(key.name, self.group or self.stack) and any(
            each == name or extract_slot_number(each, ANY_SLOT, name) is not None for each in self.volumes
        )


def has_stack_prefix(name: str, stack: str) -> bool:
    """Return whether a name starts with a stack's name, followed by a separator or nothing."""
    return name.startswith(stack) and not name[len(stack) :][:1].isalnum()


def format_expiry_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).strftime(_TIME)


def expiry_record_name(stack: str) -> str:
    return f"{stack}_{EXPIRY_LABEL}"


def expiry_label_value(stack: str) -> str:
    """Return the label value for objects that expire with a stack."""
    return f"with {stack}"


def group_record_name(group: str) -> str:
    return f"{group}{_GROUP_SUFFIX}"


def group_label_value(group: str) -> str:
    """Return the label value for objects that expire with a group."""
    return f"by {group_record_name(group)}"


def expires_with_group(labels: Mapping[str, str]) -> bool:
    value = labels.get(EXPIRY_LABEL, "")
    return value.startswith("by ") and value.endswith(_GROUP_SUFFIX)


def expires_with_stack(labels: Mapping[str, str], stack: str) -> bool:
    """Return whether an object with these labels expires with this stack."""
    return labels.get(STACK_LABEL) == stack and labels.get(EXPIRY_LABEL) == expiry_label_value(stack)


def parse_expiry_record(config: Config) -> StackEnd | None:
    """Parse a config as an expiry record.

    Return None if it isn't one or is malformed, in which case nothing expires.
    """
    labels = config.spec.annotations.labels
    stack = labels.get(STACK_LABEL, "")
    if EXPIRY_LABEL not in labels or config.superseded_by is not None:
        return None
    is_group = config.name.endswith(_GROUP_SUFFIX) and not config.name.endswith(EXPIRY_LABEL)
    group = config.name.removesuffix(_GROUP_SUFFIX) if is_group else ""
    if not group and (not stack or config.name != expiry_record_name(stack)):
        return None
    try:
        at = datetime.strptime(labels[EXPIRY_LABEL], _TIME).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
    entries = labels.get(VOLUMES, "").split(maxsplit=VOLUMES_MAX)[:VOLUMES_MAX]
    volumes = tuple(each for each in entries if len(each) <= _ENTRY_LENGTH_MAX)
    return StackEnd(stack=stack, at=at, volumes=volumes, group=group)


def check_volumes_label(problems: Problems, path: str, labels: Mapping[str, str]) -> None:
    """Add a problem if the label ``VOLUMES`` has too many entries, or an entry that is too long."""
    entries = labels.get(VOLUMES, "").split()
    if len(entries) > VOLUMES_MAX:
        problems.add(f"{path}.{VOLUMES}", f"must list at most {VOLUMES_MAX} volumes", len(entries))
    elif len(longest := max(entries, key=len, default="")) > _ENTRY_LENGTH_MAX:
        problems.add(f"{path}.{VOLUMES}", f"must have entries of at most {_ENTRY_LENGTH_MAX} characters", longest)


def find_stack_expiry(stack: str, configs: Iterable[Config]) -> StackEnd | None:
    """Return a stack's expiry record, or None if the stack doesn't expire."""
    records = filter(None, map(parse_expiry_record, configs))
    return next((each for each in records if each.stack == stack and not each.group), None)
