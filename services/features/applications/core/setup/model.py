"""Defines the inputs and the results of the comparison between an application's needs and what it has."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from swarmbus.features.applications.core.fixable import Fixable
from swarmbus.kit.model.apps.derivations import Derivation
from swarmbus.releases.core.database_needs import DatabaseKind, DatabaseSetup, KnownDatabase

FIXABLE_DATABASES: Final = {DatabaseKind.POSTGRES: Fixable.POSTGRES, DatabaseKind.REDIS: Fixable.REDIS}


class AppState(NamedTuple):
    """The state of an application, in its files and in the cluster."""

    name: str
    environment: Mapping[str, str] = frozendict()
    """The variables of its processes, without those of attachments."""
    defaults: Collection[str] = ()
    """The variables whose values are only a manifest's defaults, which an attachment replaces."""
    secrets: Collection[str] = ()
    """The names of the secrets that its processes mount."""
    databases: tuple[KnownDatabase, ...] = ()
    servers: Collection[DatabaseKind] = ()
    """The database servers that run as ordinary services of its stack."""
    service_names: Collection[str] = ()
    has_stack_file: bool = False
    has_release_job: bool = False
    has_mounts: bool = False
    """Whether its stack file gives a process a volume or a directory of the host."""
    has_volumes: bool = False
    """Whether its processes have written to volumes, even before ``stack rm``."""
    persistent_paths: tuple[str, ...] = ()
    has_files: bool = False
    """Whether its directory has data, which may be a SQLite database."""
    has_processes: bool = False
    has_worked: bool = False
    """Whether a deployed version may have had users. False until the first deployment succeeds."""
    is_preview: bool = False
    can_create_databases: bool = True
    host: str = ""
    """The host at which the deployment reports and checks the site, if it has exactly one."""
    url: str = ""
    chosen_port: int = 0
    """The port in ``url``, if it is free and not yet the application's."""
    has_named_host: bool = False
    """Whether ``host`` is an option of the site's port."""
    domains: tuple[str, ...] = ()

    @property
    def has_unused_volume(self) -> bool:
        """Whether it has volumes, and this deployment mounts none, as after ``stack rm``."""
        return self.has_volumes and not (self.persistent_paths or self.has_mounts)


class SetupItem(NamedTuple):
    """One thing that an application lacks."""

    subject: str
    reason: str
    remedy: str = ""
    """A command, or other instructions. Empty if only ``deploy --setup`` can do it."""
    values: Mapping[str, str] = frozendict()
    """The variables to store."""
    secrets: Mapping[str, str] = frozendict()
    """The format of each secret to generate, by variable name."""
    database: DatabaseSetup | None = None
    is_declared: bool = False
    """Whether a manifest requests it for this deployment, so that it needs no acceptance."""
    warning: str = ""
    """A consequence that the user must know before accepting."""
    fixes: tuple[Fixable, ...] = ()
    """The problems of a running application that its variables end."""
    has_placeholder: bool = False
    """Whether the user must replace VALUE in the remedy."""
    needs_deployment: bool = False
    """Whether a deployment must follow the remedy, which otherwise updates a running application itself."""
    is_recipe: bool = False
    """Whether the remedy prints a stack file for a database server."""
    derivation: Derivation | None = None
    """How the value of the variable ``subject`` was derived."""

    @property
    def is_automatic(self) -> bool:
        return bool(self.values or self.secrets or self.database)


class DeployCommands(NamedTuple):
    """The commands that repeat a deployment."""

    with_setup: str = "swarmctl deploy --setup"
    without_setup: str = "swarmctl deploy"


class SetupPlan(NamedTuple):
    items: tuple[SetupItem, ...] = ()
    notes: tuple[str, ...] = ()
    """Lines about things that the application can do without."""


def format_env_command(app: str, values: Mapping[str, str]) -> str:
    return " ".join((f"swarmctl env set {app}", *(f"{name}={shlex.quote(value)}" for name, value in values.items())))
