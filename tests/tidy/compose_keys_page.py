"""Generates docs/reference/compose-keys.md from the tables of the stack file parser."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from swarmbus.features.volume_backups import stack_keys as backups
from swarmbus.spec.stack import (
    build,
    container,
    deploy,
    include,
    mounts,
    networks,
    ports,
    scaling,
    secrets_configs,
    service,
    unsupported_keys,
    verify,
)
from tests.tidy.reference_pages import RENDERED, page, table

SUPPORTED: Mapping[str, Iterable[str]] = {
    "Top level": include.TOP_KEYS,
    "An entry of `include`": include.INCLUDE_KEYS,
    "A service": service.list_service_keys(),
    "`build` of a container": build.KEYS,
    "`build` of a native process": build.DIRECTORY_KEYS,
    "`healthcheck`": container.HEALTH_KEYS,
    "`logging`": service.LOGGING_KEYS,
    "`x-verify`": verify.VERIFY_KEYS,
    "An entry of `depends_on`": service.DEPENDENCY_KEYS,
    "A service's port": ports.PORT_KEYS,
    "A service's volume": mounts.MOUNT_KEYS,
    "A service's network": networks.ATTACHMENT_KEYS,
    "A service's secret or config": secrets_configs.USE_KEYS,
    "`deploy`": deploy.DEPLOY_KEYS,
    "`deploy.placement`": deploy.PLACEMENT_KEYS,
    "`deploy.resources.limits`": deploy.LIMIT_KEYS,
    "`deploy.resources.reservations`": deploy.RESERVATION_KEYS,
    "`deploy.update_config`": deploy.UPDATE_KEYS,
    "`deploy.x-autoscale`": scaling.AUTOSCALE_KEYS,
    "`deploy.x-schedule`": deploy.SCHEDULE_KEYS,
    "A top-level volume": mounts.list_volume_keys(),
    "A volume's `x-backup`": backups.KEYS,
    "A top-level network": networks.TOP_KEYS,
    "A top-level secret": (*secrets_configs.TOP_KEYS, *secrets_configs.DRIVER_KEYS),
    "A top-level config": secrets_configs.TOP_KEYS,
}
REJECTED: Mapping[str, Mapping[str, str]] = {
    "Top level": unsupported_keys.TOP,
    "A service": unsupported_keys.SERVICE,
    "A service's volume": mounts.UNSUPPORTED_MOUNT_KEYS,
    "A volume's `bind`": mounts.UNSUPPORTED_BIND_KEYS,
    "A service's network": networks.UNSUPPORTED_ATTACHMENT_KEYS,
    "A top-level network": networks.UNSUPPORTED_NETWORK_KEYS,
}


def compose_keys_page() -> str:
    """Return the page that lists the supported, ignored, and rejected keys of a stack file."""
    ignored = {**unsupported_keys.IGNORED_KEYS, "links": unsupported_keys.LINKS}
    supported = [
        (section, ", ".join(f"`{key}`" for key in sorted({*keys} - ignored.keys())))
        for section, keys in SUPPORTED.items()
    ]
    rejected = [(section, f"`{key}`", reason) for section, keys in REJECTED.items() for key, reason in keys.items()]
    return page(
        [
            "# Compose keys",
            f"{RENDERED} For the behavior of the keys, see the [Compose file reference](compose-file.md).",
            "## Supported keys",
            table(("Section", "Keys"), supported),
            "## Ignored keys",
            "These keys of a service cause only a warning.",
            table(("Key", "Reason"), [(f"`{key}`", reason) for key, reason in sorted(ignored.items())]),
            "## Rejected keys",
            table(("Section", "Key", "Reason or alternative"), rejected),
        ]
    )
