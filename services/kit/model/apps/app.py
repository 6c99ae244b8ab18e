"""The choices that users have made for an application, apart from its code. Only the leader writes this record.

``rendering.py`` derives the specs of the application's processes from it.

Invariant: an entry is approved only if an admin set it, and no operator has changed the application since. Removing one
variable can be as harmful as setting another, so an operator's change withdraws the approval of every entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Self

from msgspec.structs import replace

from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.kit.model.value import Value


class Trust(StrEnum):
    APPROVED = "approved"
    """An admin-only process may receive the entry."""
    UNCHANGED = "unchanged"
    """The entry isn't approved, but it still has an admin's value, so a build may receive it."""
    OPERATOR = "operator"


class _Entry(Value):
    trust: Trust = Trust.APPROVED

    @property
    def is_approved(self) -> bool:
        return self.trust is Trust.APPROVED

    def with_trust(self, trust: Trust) -> Self:
        return replace(self, trust=trust)

    def is_same(self, other: _Entry | None) -> bool:
        """Return whether two entries differ only in who set them."""
        return other is not None and self.with_trust(Trust.OPERATOR) == other.with_trust(Trust.OPERATOR)


class Variable(_Entry, tag="variable"):
    name: str
    value: str = ""
    derivation: Derivation | None = None
    """How a setup derived the value from the site's address."""

    @property
    def key(self) -> EntryKey:
        return "variable", self.name

    def describe(self) -> str:
        return self.name


class Domain(_Entry, tag="domain"):
    host: str
    position: int = 0
    """Orders the domains. The first one is the site's main address."""
    is_redirect: bool = False
    """Whether visitors are redirected to the main address."""

    @property
    def key(self) -> EntryKey:
        return "domain", self.host

    def describe(self) -> str:
        return f"domain {self.host}"


class Maintenance(_Entry, tag="maintenance"):
    """Exists while the site is in maintenance mode."""

    @property
    def key(self) -> EntryKey:
        return ("maintenance",)

    def describe(self) -> str:
        return "maintenance mode"


class AttachmentRequest(_Entry, tag="attachment"):
    """An attachment that a command requested. See ``kit/model/attachments.py``."""

    noun: str
    name: str
    prefix: str
    service: str = ""
    """The only service to attach, or empty for the whole application."""
    templates: dict[str, str] = {}
    """The additional variables, in the provider's syntax."""
    unapproved_templates: tuple[str, ...] = ()
    """The templates that an admin didn't repeat when they approved the request."""

    @property
    def key(self) -> EntryKey:
        return "attachment", self.noun, self.name, self.prefix, self.service

    def describe(self) -> str:
        return f"the attachment of {self.noun} {self.name}"

    def with_trust(self, trust: Trust) -> Self:
        return replace(self, trust=trust, unapproved_templates=())

    def is_template_approved(self, variable: str) -> bool:
        return self.is_approved and variable not in self.unapproved_templates

    def extend(self, stored: Iterable[AttachmentRequest]) -> Self:
        """Return the request with the other templates of the stored one that it replaces."""
        old = next((request for request in stored if request.key == self.key), self)
        retained = sorted(old.templates.keys() - self.templates.keys())
        unapproved = tuple(variable for variable in retained if not old.is_template_approved(variable))
        templates = dict(sorted((old.templates | self.templates).items()))
        return replace(self, templates=templates, unapproved_templates=unapproved)


type AppEntry = Variable | Domain | Maintenance | AttachmentRequest
type EntryKey = tuple[str, ...]
"""Identifies an entry among those of its application."""


class AppChange(Value):
    """A change to an application. Applying it again changes nothing."""

    put: tuple[Variable | Domain | Maintenance | AttachmentRequest, ...] = ()
    remove: tuple[Variable | Domain | Maintenance | AttachmentRequest, ...] = ()
    """Only the keys of these entries count."""
    retained_data: tuple[str, ...] | None = None

    @classmethod
    def of_variables(cls, values: Mapping[str, str | None]) -> AppChange:
        """Return the change that sets variables, and removes those whose value is None."""
        return cls(
            put=tuple(Variable(name=name, value=value) for name, value in values.items() if value is not None),
            remove=tuple(Variable(name=name) for name, value in values.items() if value is None),
        )

    @property
    def entries(self) -> tuple[AppEntry, ...]:
        return (*self.put, *self.remove)

    def made_by(self, *, is_admin: bool) -> AppChange:
        """Return the change with the trust that its user can give it."""
        return self if is_admin else replace(self, put=tuple(entry.with_trust(Trust.OPERATOR) for entry in self.put))


class App(Value):
    """An application without entries has no record."""

    variables: tuple[Variable, ...] = ()
    domains: tuple[Domain, ...] = ()
    maintenance: Maintenance | None = None
    attachments: tuple[AttachmentRequest, ...] = ()
    retained_data: tuple[str, ...] = ()
    """After ``stack rm``, the starts of the names of the volumes that the removed services had."""
    revision: int = 0
    """Increases with each change. It is 0 without a record, or while the record is a copy of a config of 0.5.0."""

    @property
    def entries(self) -> dict[EntryKey, AppEntry]:
        maintenance = [self.maintenance] if self.maintenance else []
        entries: list[AppEntry] = [*self.variables, *self.domains, *maintenance, *self.attachments]
        return {entry.key: entry for entry in entries}

    @property
    def environment(self) -> dict[str, str]:
        return {variable.name: variable.value for variable in self.variables}

    @property
    def unapproved(self) -> set[str]:
        """The names of the variables that an admin-only process must not receive."""
        return {variable.name for variable in self.variables if not variable.is_approved}

    @property
    def by_operators(self) -> set[str]:
        """The names of the variables whose values an operator may have chosen."""
        return {variable.name for variable in self.variables if variable.trust is Trust.OPERATOR}

    @property
    def hosts(self) -> tuple[str, ...]:
        """The domains at which the site itself is served."""
        return tuple(domain.host for domain in self.domains if not domain.is_redirect)

    @property
    def redirects(self) -> tuple[str, ...]:
        return tuple(domain.host for domain in self.domains if domain.is_redirect)

    def list_derived(self) -> dict[str, Derivation]:
        """Return the derivation of each variable that still has the value that it yields."""
        return {
            variable.name: derivation
            for variable in self.variables
            if (derivation := variable.derivation)
            if variable.value in {derivation.render(variable.name, self.hosts), derivation.render(variable.name, ())}
        }

    def build_domains(self, hosts: Iterable[str], *, is_redirect: bool = False) -> tuple[Domain, ...]:
        """Return the entries that add these hosts. Adding an existing one approves it, and keeps its position."""
        positions = {domain.host: domain.position for domain in self.domains}
        return tuple(
            Domain(
                host=host,
                position=positions.setdefault(host, max(positions.values(), default=0) + 1),
                is_redirect=is_redirect,
            )
            for host in dict.fromkeys(hosts)
        )

    def apply(self, change: AppChange) -> App:
        entries = self.entries
        for entry in change.remove:
            entries.pop(entry.key, None)
        entries |= {entry.key: _keep_derivation(entry, entries.get(entry.key)) for entry in change.put}
        ordered = [entries[key] for key in sorted(entries)]
        domains = (entry for entry in ordered if isinstance(entry, Domain))
        return App(
            variables=tuple(entry for entry in ordered if isinstance(entry, Variable)),
            domains=tuple(sorted(domains, key=lambda domain: domain.position)),
            maintenance=next((entry for entry in ordered if isinstance(entry, Maintenance)), None),
            attachments=tuple(entry for entry in ordered if isinstance(entry, AttachmentRequest)),
            retained_data=self.retained_data if change.retained_data is None else change.retained_data,
            revision=self.revision,
        )

    def select(self, wanted: Iterable[AppEntry]) -> AppChange:
        """Return the change that gives another version of the application this one's state of some entries."""
        own = self.entries
        by_key = {entry.key: entry for entry in wanted}
        return AppChange(
            put=tuple(own[key] for key in by_key if key in own),
            remove=tuple(entry for key, entry in by_key.items() if key not in own),
        )

    def limit_to(self, change: AppChange | None) -> App:
        """Return only the entries that a change replaces or removes."""
        return App().apply(self.select(change.entries if change else ()))

    def list_differences(self, other: App) -> list[AppEntry]:
        """Return the entries that only one of two versions has, or that differ in more than who set them."""
        own, others = self.entries, other.entries
        added = (entry for key, entry in others.items() if key not in own)
        return [*(entry for key, entry in own.items() if not entry.is_same(others.get(key))), *added]


def _keep_derivation(new: AppEntry, old: AppEntry | None) -> AppEntry:
    """Keep a variable derived if a user repeats its value. That doesn't approve a derivation that they haven't seen."""
    if not (isinstance(new, Variable) and isinstance(old, Variable)) or new.value != old.value or new.derivation:
        return new
    would_approve = old.trust is Trust.OPERATOR and new.trust is not Trust.OPERATOR
    return new if would_approve else replace(new, derivation=old.derivation)
