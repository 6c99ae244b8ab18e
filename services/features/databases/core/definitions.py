"""Names a database's objects, and checks the syntax of its definition.

The names of the archive and of the members' volumes follow from the data volume's, and belong to the same stack. Those
of the secrets and the network follow from the database's name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmbus.features.databases.core.extensions import is_extension_name
from swarmbus.features.databases.objects import get_archive_series
from swarmbus.features.databases.records import (
    ADMIN_LABEL,
    MEMBER_LABEL,
    MEMBERS,
    ArchiveOrigin,
    Database,
    Engine,
    Instance,
    Origin,
    RemoteBackup,
    UpgradeOrigin,
)
from swarmbus.kit.model.objects import (
    LocalVolume,
    Network,
    Secret,
    Service,
    SpecVersion,
    get_stack_name,
)
from swarmbus.kit.model.specs import Mount, Replicated, ServiceSpec
from swarmbus.kit.model.status.remedy import Remedy, suggest, swarmctl
from swarmbus.kit.model.storage.local_volumes import (
    SLOT_SUFFIX,
    find_local_volume_mounts,
    is_volume_name,
    list_source_names,
    list_volume_sources,
)
from swarmbus.kit.model.workloads.confinement import is_confined

ARCHIVER_SUFFIX: Final = "-archiver"
SOURCE_TARGET: Final = "/source"
"""The mount target of an origin's volume."""
HIDDEN_DESTINATION: Final = RemoteBackup(to="a remote destination")
"""A remote backup as a viewer sees it."""
_SHARED_IMAGE_STACK: Final = "swarmbus-databases"
"""The part of the image store for confined databases without a stack. A digest determines each image's contents."""
_DATA_SUFFIX: Final = "_data"
_ARCHIVE_SUFFIX: Final = "_archive"
_DATA_VOLUME: Final = re.compile(rf".+-[0-9a-f]+{_DATA_SUFFIX}")
_NEW_DATA_VOLUME: Final = re.compile(rf".+-[0-9a-f]{{8}}{_DATA_SUFFIX}")
_MEMBER_VOLUME: Final = re.compile(rf"(?P<data>.+{_DATA_SUFFIX})-[2-{MEMBERS}]")
_DOWNLOAD_VOLUME: Final = re.compile(r"(.+)\.download(-[0-9a-f]{8})?")
_OPTIONAL_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{0,64}")
_OPTIONAL_HASH: Final = re.compile(r"([0-9a-f]{64})?")
_OPTIONAL_NAME: Final = re.compile(r"[A-Za-z0-9_.-]*")


def get_archiver_name(name: str) -> str:
    return f"{name}{ARCHIVER_SUFFIX}"


def get_network_name(name: str) -> str:
    return f"{name}-network"


def get_app_secret_name(name: str) -> str:
    return f"{name}-password"


def get_archiver_secret_name(name: str) -> str:
    return f"{name}-archiver-password"


def get_member_secret_name(name: str) -> str:
    """The dot keeps the name apart from the password of a database ``NAME-member``."""
    return f"{name}.member-password"


def list_secret_names(name: str) -> tuple[str, ...]:
    """Return the name of every secret that a database can have."""
    return get_app_secret_name(name), get_archiver_secret_name(name), get_member_secret_name(name)


def get_download_volume(name: str, token: str = "") -> str:
    """Return the volume for the remote archive from which a database is restored. ``token`` identifies its contents."""
    return f"{name}.download-{token}" if token else f"{name}.download"


def get_download_owner(volume: str) -> str:
    """Return the database's name if a volume's has the form of a download's, or an empty string."""
    found = _DOWNLOAD_VOLUME.fullmatch(volume)
    return "" if found is None else found[1]


def format_restore_remedy(name: str) -> Remedy:
    return suggest(
        "run ",
        swarmctl("db restore", name, "--as", f"{name}-new"),
        ", and then ",
        swarmctl("db promote", f"{name}-new", "--replace", name),
    )


def get_image_stack(database: Database) -> str:
    """Return the stack whose part of the image store has a database's runtime, or an empty string for the cluster's."""
    return (database.stack or _SHARED_IMAGE_STACK) if database.is_confined else ""


def has_archiver(database: Database) -> bool:
    return bool(database.instance.archive_volume)


def build_instance(name: str, engine: Engine, major_version: int, token: str, *, is_preview: bool = False) -> Instance:
    """Return an instance whose volumes have ``token`` in their names, so that they never have earlier data.

    The only underscore that is added comes after the token. Otherwise, the volumes of a database ``shop`` would have the
    prefix of a stack ``shop``, whose operators may use every volume with that prefix.
    """
    prefix = f"{name}-{token}"
    archive = f"{prefix}{_ARCHIVE_SUFFIX}" if engine is Engine.POSTGRES and not is_preview else ""
    return Instance(major_version=major_version, data_volume=f"{prefix}{_DATA_SUFFIX}", archive_volume=archive)


def find_volume_instance(volume: str, engine: Engine, major_version: int) -> Instance | None:
    """Return the permanent instance with a data volume, or None if no database can have a volume with that name."""
    instance = with_archive(Instance(major_version=major_version, data_volume=volume), engine)
    return instance if is_data_volume_name(volume) else None


def is_data_volume_name(name: str) -> bool:
    """Return whether a name has the form that a new instance's data volume gets."""
    return _NEW_DATA_VOLUME.fullmatch(name) is not None


def is_instance_volume_name(name: str) -> bool:
    return name.endswith(_DATA_SUFFIX) or bool(get_archived_volume(name) or get_first_member_volume(name))


def get_archived_volume(name: str) -> str:
    """Return the instance's data volume if a name has the form of an archive's, or an empty string."""
    first = get_archive_series(name)
    return first and first.removesuffix(_ARCHIVE_SUFFIX) + _DATA_SUFFIX


def is_archive_of(instance: Instance, name: str) -> bool:
    """Return whether a volume is an instance's archive, or was before its archiver moved."""
    return get_archived_volume(name) == instance.data_volume


def has_moved_archive(instance: Instance) -> bool:
    return bool(instance.archive_volume) and not instance.archive_volume.endswith(_ARCHIVE_SUFFIX)


def list_former_archives(copies: Iterable[LocalVolume], instance: Instance) -> list[LocalVolume]:
    found = (each for each in copies if not each.held.engine and is_archive_of(instance, each.name))
    return sorted((each for each in found if each.name != instance.archive_volume), key=lambda each: each.id)


def writes_archive(service: Service, database: Database) -> bool:
    """Return whether a service is a database's archiver, as far as the leader's permission checks prove that."""
    writable = [each.source for each in list_whole_mounts(service.spec) if not each.read_only]
    is_peer = is_member(service, database) and is_confined(service.spec.task) == database.is_confined
    return is_peer and database.instance.archive_volume in writable


def name_moved_archive(instance: Instance, token: str) -> str:
    """The token follows the last underscore, so the volume belongs to the same stack as the data volume."""
    return f"{with_archive(instance, Engine.POSTGRES).archive_volume}-{token}"


def get_first_member_volume(name: str) -> str:
    """Return slot 1's volume if a name has the form of a later slot's, or an empty string."""
    found = _MEMBER_VOLUME.fullmatch(name)
    return "" if found is None else found["data"]


def with_archive(instance: Instance, engine: Engine) -> Instance:
    """Return a preview's instance with the same data, and with the archive of a permanent database."""
    archive = f"{instance.data_volume.removesuffix(_DATA_SUFFIX)}{_ARCHIVE_SUFFIX}"
    return replace(instance, archive_volume=archive) if engine is Engine.POSTGRES else instance


def list_member_volumes(instance: Instance) -> tuple[str, ...]:
    """Return the volume of each slot of the server, in order. A single server has one."""
    return list_source_names(get_data_source(instance))


def list_former_member_volumes(instance: Instance) -> tuple[str, ...]:
    """Return the volumes that a single server's former standbys had. An interrupted conversion can leave them."""
    return () if instance.generation else list_source_names(instance.data_volume + SLOT_SUFFIX)[1:]


def get_data_source(instance: Instance) -> str:
    """Return the source of the server's mount, which expands to ``list_member_volumes``."""
    return instance.data_volume + (SLOT_SUFFIX if instance.generation else "")


def list_instance_volumes(instance: Instance) -> tuple[str, ...]:
    return tuple(filter(None, (*list_member_volumes(instance), instance.archive_volume)))


def count_member_ports(database: Database) -> int:
    """Return the length that ``member_ports`` must have."""
    return 2 * MEMBERS if database.instance.generation and not database.has_network else 0


def has_same_volumes(one: Instance, other: Instance) -> bool:
    """Return whether two instances differ at most in whether their data is replicated."""
    return replace(one, generation=other.generation, former_generation=other.former_generation) == other


def find_resumed_instance(instance: Instance, marked: str) -> Instance | None:
    """Return the instance of the members that have marked a single server's volume, if that server can't start on it.

    ``marked`` is the marker's generation, which a confined server can have chosen.
    """
    is_foreign = marked not in {"", instance.former_generation} and _OPTIONAL_TOKEN.fullmatch(marked)
    return replace(instance, generation=marked) if is_foreign else None


def is_converting(database: Database) -> bool:
    """Return whether a database has yet to become highly available, or single, as the user chose."""
    return database.is_highly_available != bool(database.instance.generation)


def get_source_volume(origin: Origin | None) -> str:
    """Return the volume that a server with this origin reads, or an empty string."""
    match origin:
        case ArchiveOrigin():
            return origin.archive_volume
        case UpgradeOrigin():
            return origin.data_volume
        case _:
            return ""


def list_mounted_volumes(spec: ServiceSpec | SpecVersion) -> list[str]:
    """Return the names of the volumes that a service mounts, with one for each member of a database."""
    return list_volume_sources(spec.task)


def is_member(obj: Service | Secret | Network, database: Database) -> bool:
    """Return whether an object is labeled as part of a database. Only the users of its stack can have labeled it."""
    return obj.spec.annotations.labels.get(MEMBER_LABEL) == database.name and get_stack_name(obj) == database.stack


def is_from_admin(obj: Secret | Network) -> bool:
    """Return whether an admin's command created an object. An operator may have rotated a secret that no server uses."""
    return ADMIN_LABEL in obj.spec.annotations.labels and not (isinstance(obj, Secret) and obj.number > 1)


def can_adopt(obj: Secret | Network, database: Database, *, is_admin: bool) -> bool:
    """Return whether a database can use an existing object that its server doesn't have, as after an interruption."""
    return is_member(obj, database) and (not is_admin or is_from_admin(obj))


def list_attached_services(services: Iterable[Service], database: Database) -> list[Service]:
    """Return the services of applications that have a database's password."""
    secret = get_app_secret_name(database.name)
    users = (each for each in services if any(x.secret_name == secret for x in each.spec.task.container.secrets))
    return [each for each in users if not is_member(each, database)]


def list_users(services: Iterable[Service], obj: Secret | Network) -> list[str]:
    if isinstance(obj, Secret):
        return [x.name for x in services if any(each.secret_name == obj.name for each in x.spec.task.container.secrets)]
    return [x.name for x in services if any(each.target == obj.id for each in x.spec.task.networks)]


def is_scaled_down(service: Service) -> bool:
    return service.spec.mode == Replicated(replicas=0)


def find_database_by_volume(databases: Iterable[Database], volume: str) -> Database | None:
    """Return the database that has a volume as its data, or as its current or a former archive."""
    owned = get_archived_volume(volume) or volume
    return next((each for each in databases if owned in list_member_volumes(each.instance)), None)


def find_malformed_setting(database: Database) -> str:
    """Return a setting that lacks a plain syntax. Its text can reach a task's environment or a suggested command."""
    pending = database.unfinished
    checks = {
        "name": _OPTIONAL_NAME.fullmatch(database.name),
        "stack": _OPTIONAL_NAME.fullmatch(database.stack),
        "declared_as": _OPTIONAL_NAME.fullmatch(database.declared_as),
        "variable_prefix": _OPTIONAL_NAME.fullmatch(database.variable_prefix),
        "major_version": database.instance.major_version > 0,
        "generation": _OPTIONAL_TOKEN.fullmatch(database.instance.generation),
        "former_generation": _OPTIONAL_TOKEN.fullmatch(database.instance.former_generation),
        "is_highly_available": database.engine is Engine.POSTGRES
        or not (database.is_highly_available or database.instance.generation),
        "member_ports": len({*database.member_ports} - {database.port})
        == len(database.member_ports)
        == count_member_ports(database),
        "memory_bytes": database.memory_bytes >= 0,
        "extensions": all(map(is_extension_name, database.extensions)),
        "roles": all(_OPTIONAL_TOKEN.fullmatch(x) for name, role in database.roles.items() for x in (name, role.salt)),
        "settings": all(_OPTIONAL_NAME.fullmatch(name) and x.isprintable() for name, x in database.settings.items()),
        "locale": _OPTIONAL_NAME.fullmatch(database.locale),
        "next_password_hash": _OPTIONAL_HASH.fullmatch(database.next_password_hash),
        "constraints": all(each.isprintable() for each in database.constraints),
        "unfinished": pending is None or (pending.other.isprintable() and _OPTIONAL_NAME.fullmatch(pending.retired)),
    }
    return next((setting for setting, is_valid in checks.items() if not is_valid), "")


def list_whole_mounts(spec: ServiceSpec) -> list[Mount]:
    """Return the mounts without a subpath. An admin may have granted only a part of a volume."""
    return [each for each in find_local_volume_mounts(spec.task) if not each.subpath]


def has_own_archive(instance: Instance) -> bool:
    """Return whether an instance's volumes have the names that ``build_instance`` or ``name_moved_archive`` gives."""
    is_valid = is_volume_name(instance.data_volume) and _DATA_VOLUME.fullmatch(instance.data_volume) is not None
    return is_valid and (not instance.archive_volume or is_archive_of(instance, instance.archive_volume))


def find_source_mount(spec: ServiceSpec) -> str:
    """Return the volume that a server mounts to restore or upgrade from, or an empty string."""
    return next((each.source for each in find_local_volume_mounts(spec.task) if each.target == SOURCE_TARGET), "")
