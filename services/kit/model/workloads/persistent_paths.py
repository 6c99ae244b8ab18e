"""Gives services their application's directory, and defines the volumes of the absolute ``PERSISTENT_PATHS``."""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

from swarmbus.kit.model.grouping import group_values
from swarmbus.kit.model.objects import SpecVersion, get_spec_stack
from swarmbus.kit.model.spec_edits import replace_container
from swarmbus.kit.model.specs import Mount, ServiceSpec, TaskSpec, is_job
from swarmbus.kit.model.states import MountType
from swarmbus.kit.model.storage.app_directories import DIRECTORY_LABEL, NAME_SUFFIX, get_app_directory
from swarmbus.kit.model.storage.local_volumes import PIN_LABEL
from swarmbus.kit.model.syntax.image_names import is_in_builtin_registry, split_image
from swarmbus.kit.model.workloads.app_variables import PROGRAM
from swarmbus.kit.model.workloads.confinement import is_confined
from swarmbus.kit.model.workloads.runtime_images import is_runtime_image


def needs_directory(spec: ServiceSpec | SpecVersion) -> bool:
    """Return whether a service runs an application, or the uploaded source directory of a stack."""
    image = spec.task.container.image
    is_uploaded = spec.task.driver == "process" and is_in_builtin_registry(image) and not is_runtime_image(image)
    return bool(get_spec_stack(spec)) and (PROGRAM in spec.annotations.labels or is_uploaded)


def format_directory_name(service: str, number: int = 1) -> str:
    return f"{service}-{number}-{NAME_SUFFIX}"


def get_sharing_key(task: TaskSpec) -> Hashable:
    """Return the settings in which processes must agree to share a directory, besides their build."""
    return is_confined(task), task.container.user if task.driver == "process" else ""


def name_directories(
    stack: str, builds: Mapping[str, Hashable], current: Iterable[ServiceSpec], *, has_main: bool = False
) -> dict[str, str]:
    """Return the directory of each service, by its name. Services with equal values in ``builds`` share one.

    A build keeps the directory that one of its services has in ``current``, so that a rename doesn't lose the data. Of
    several new builds, only the main one of an earlier release gets the stack's own name, which could pass to another.
    """
    web, names = f"{stack}_web", dict[str, str]()
    known = {each.annotations.name: name for each in current if (name := get_app_directory(each.task))}
    groups = group_values((builds[name], name) for name in sorted(builds, key=lambda name: (name != web, name)))
    default = [f"{stack}_{NAME_SUFFIX}"] * (has_main or len(groups) == 1)
    for services in sorted(groups.values(), key=known.keys().isdisjoint):
        used = (known[each] for each in services if each in known)
        candidates = (*used, *default, *(format_directory_name(services[0], x) for x in range(1, len(names) + 2)))
        names |= dict.fromkeys(services, next(each for each in candidates if each not in names.values()))
    return names


def infer_directories(stack: str, specs: Iterable[ServiceSpec], current: Collection[ServiceSpec]) -> dict[str, str]:
    """Like ``name_directories``, by image. A job with an image of its own is from a release that failed."""
    own = [each for each in specs if needs_directory(each)]
    builds = {x.annotations.name: (split_image(x.task.container.image)[2], get_sharing_key(x.task)) for x in own}
    lasting = {x.annotations.name: builds[x.annotations.name] for x in own if not is_job(x)}
    first = lasting.get(f"{stack}_web") or min(lasting.values(), default=None, key=str)
    inferred = {name: key if key in lasting.values() else first for name, key in builds.items()}
    return name_directories(stack, inferred, current, has_main=True)


def add_missing_directories(specs: Sequence[ServiceSpec], current: Collection[ServiceSpec]) -> list[ServiceSpec]:
    """Complete the specs of one stack that come from a recorded release, or that name an uploaded image."""
    if all(get_app_directory(each.task) for each in specs if needs_directory(each)):
        return list(specs)
    names = infer_directories(get_spec_stack(specs[0]), specs, (*current, *specs))
    return [with_directory(x, names.get(x.annotations.name, "")) for x in specs]


def with_directory(spec: ServiceSpec, name: str) -> ServiceSpec:
    """Give a spec a directory, unless it names one."""
    return replace_container(spec, labels={DIRECTORY_LABEL: name, **spec.task.container.labels}) if name else spec


def build_mount(stack: str, directory: str) -> Mount:
    words = "-".join(re.findall("[A-Za-z0-9]+", directory))[-24:].strip("-")
    source = f"{stack}_persistent-{words}-{zlib.crc32(directory.encode()):08x}"
    return Mount(type=MountType.VOLUME, source=source, target=directory, labels={PIN_LABEL: "yes"})


def list_volume_paths(spec: ServiceSpec) -> list[str]:
    """Return the absolute entries of ``PERSISTENT_PATHS`` that a service has a volume for."""
    stack, mounts = get_spec_stack(spec), spec.task.container.mounts
    return [each.target for each in mounts if each.source == build_mount(stack, each.target).source]
