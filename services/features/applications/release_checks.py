"""Adds the checks and hints for languages and web frameworks to releases. The leader loads this module."""

from __future__ import annotations

from swarmbus.features.applications.core import app_settings, log_hints, tracebacks
from swarmbus.features.applications.workflows.checks import allowed_hosts, error_pages, settings_check
from swarmbus.releases.workflows.rollout.server_checks import ServerChecks

CHECKS = ServerChecks(
    has_settings=lambda spec, plan: app_settings.may_run_django(spec, is_built=spec.annotations.name in plan.built),
    check_settings=settings_check.check_settings,
    warn_if_unchecked=settings_check.warn_if_unchecked,
    has_allowed_hosts=lambda spec: bool(allowed_hosts.find_allowed_hosts(spec)),
    has_host_error_page=error_pages.has_host_error_page,
    list_host_hints=allowed_hosts.list_host_hints,
    list_port_hints=log_hints.list_fixed_port_hints,
    is_log_noise=log_hints.is_internal_frame,
    shorten_tracebacks=tracebacks.shorten_tracebacks,
    find_exception=tracebacks.find_exception,
    list_log_hints=log_hints.list_log_hints,
)
