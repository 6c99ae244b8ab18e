"""Planted security bugs.

Each removes a check that protects against a worker, a local user, or an unauthenticated client.
"""

from __future__ import annotations

from tests.mutations.planted import Planted


def _guard(file: str, description: str, before: str, after: str, *units: str) -> Planted:
    return Planted(
        description=description,
        file=f"services/{file}",
        before=before,
        after=after,
        units=tuple(f"tests/{unit}" for unit in units),
    )


GUARDS = (
    # -- messages from workers
    _guard(
        "kit/bus/input_limits.py",
        "input limits are not applied to a node's requests",
        "return handler(context, clamp_message(request, self._clock.wall()))\n\n        super().on_call",
        "return handler(context, request)\n\n        super().on_call",
        "unit/kit/test_bounds.py",
    ),
    _guard(
        "kit/messages/input_limits.py",
        "a record from a node has no size limit",
        "if len(_encode(value)) <= RECORD_BYTES_MAX:",
        "if True:",
        "unit/kit/test_bounds.py",
    ),
    _guard(
        "kit/messages/input_limits.py",
        "an invalid port number is accepted",
        "return value if 0 < value <= PORT_MAX else 0",
        "return value",
        "unit/kit/test_bounds.py",
    ),
    _guard(
        "kit/messages/input_limits.py",
        "an invalid timestamp is accepted",
        "return value if 0.0 <= value <= walk.now + AHEAD_MAX_S else walk.now",
        "return value",
        "unit/kit/test_bounds.py",
    ),
    _guard(
        "dispatcher/shell/term.py",
        "a write that the store rejects ends the leader's term",
        "            except SwarmError as error:\n                return self._reject_proposal(proposal, cause, version, error)",
        "            except SwarmError as error:\n                raise",
        "shell/orchestration/test_rejected_transactions.py",
    ),
    _guard(
        "gateway/plane/transport/loop.py",
        "an exception in a handler crashes the data plane worker",
        "            work(*args, **kwargs)\n        except Exception:",
        "            work(*args, **kwargs)\n        except KeyError:",
        "unit/gateway/test_loop.py",
    ),
    _guard(
        "web/core/times.py",
        "an out-of-range timestamp from a node is displayed",
        "return seconds if 0 < seconds <= _LAST else 0.0",
        "return seconds",
        "unit/web/test_docker_formats.py",
        "unit/web/test_objects.py",
    ),
    _guard(
        "dispatcher/core/routing/addresses.py",
        "a node can advertise a loopback address",
        "return not (parsed.is_loopback or ",
        "return not (",
        "unit/dispatcher/test_peer_address_validation.py",
    ),
    _guard(
        "kit/model/validation/validate_ingress.py",
        "an IP address can have arbitrary text as its zone ID",
        '        ip_address(text)\n    except ValueError:\n        return False\n    return "%" not in text',
        "        ip_address(text)\n    except ValueError:\n        return False\n    return True",
        "unit/kit/test_validate.py",
    ),
    # -- former managers
    _guard(
        "gateway/core/authorization/calls.py",
        "a demoted manager keeps its privileges",
        "return replace(principal, role=WORKER)",
        "return principal",
        "unit/gateway/test_caller_authorization.py",
    ),
    _guard(
        "raft/shell/app.py",
        "a demoted manager can send Raft messages",
        "if self._is_demoted(context.peer):",
        "if False:",
        "shell/permissions/test_demoted_managers.py",
    ),
    _guard(
        "kit/bus/zmq_listener.py",
        "a demoted manager keeps its existing connection",
        "self.connections.demote(node_id)",
        "pass",
        "shell/bus/test_bus_identity.py",
    ),
    # -- other users on the host
    _guard(
        "cli/node/secret_arguments.py",
        "a join token stays in the node's command-line arguments",
        "arguments = remove_flags(sys.orig_argv[1:], secrets)",
        "arguments = sys.orig_argv[1:]",
        "process/supervisor/test_supervisor_command.py::test_secrets_are_removed_from_world_readable_command_line",
    ),
    _guard(
        "kit/runtime/host/ownership.py",
        "a directory that another user owns is trusted",
        "        if not _is_trusted_uid(found.st_uid):",
        "        if False:",
        "unit/kit/test_ownership.py",
    ),
    _guard(
        "supervisor/shell/layout.py",
        "a node runs driver executables regardless of their owner",
        'trusted += [program for name in DRIVERS for program in (self.state_dir / name).glob("*")]',
        "trusted += []",
        "unit/supervisor/test_layout.py",
    ),
    _guard(
        "kit/bus/zmq_listener.py",
        "a local listener accepts every user",
        "for uid in (0, os.geteuid()):",
        "for uid in ():",
        "shell/bus/test_bus_local.py",
    ),
    _guard(
        "kit/bus/zmq_dialer.py",
        "a client sends HELLO to another user's listener",
        "(os.geteuid() == 0 or is_uid_allowed(uid))",
        "True",
        "shell/bus/test_bus_local.py",
    ),
    _guard(
        "kit/bus/local_connect.py",
        "a client connects to a socket regardless of the listener's user",
        "if os.geteuid() != 0 and not is_uid_allowed(get_peer_uid(connected)):",
        "if False:",
        "shell/bus/test_bus_local.py",
    ),
    _guard(
        "agent/drivers/task_files.py",
        "another user can block secrets by creating their directory first",
        "if self.in_memory and _is_untrusted_path(self.base_directory):",
        "if False:",
        "unit/agent/test_task_files.py",
    ),
    _guard(
        "kit/model/workloads/isolation.py",
        "a new native process is not isolated by default",
        "    if not has_unset_isolation(spec) or (before",
        "    if True or (before",
        "unit/dispatcher/test_default_process_isolation.py",
    ),
    # -- browsers and unauthenticated clients
    _guard(
        "kit/model/security/cross_origin.py",
        "a cross-origin request is treated as same-origin",
        "return site not in _TRUSTED_FETCH_SITES and not _is_link_navigation(method, last)",
        "return False",
        "unit/kit/test_cross_origin_requests.py",
    ),
    _guard(
        "web/shell/server.py",
        "the dashboard accepts cross-origin requests over TLS",
        "if is_other_host or is_cross_origin(request.method, request.headers.items(), on_loopback=on_loopback):",
        "if False:",
        "shell/web/test_web_access_control.py",
    ),
    _guard(
        "web/shell/terminals.py",
        "a user's dashboard terminal has the node's privileges",
        "IN_NAME_OF.set(ticket.in_name_of)",
        'IN_NAME_OF.set(b"")',
        "shell/web/test_dashboard_terminal_tickets.py",
    ),
    _guard(
        "kit/runtime/telemetry/http_server.py",
        "the metrics and discovery endpoints accept cross-origin requests",
        "if is_cross_origin(method, request_headers, on_loopback=self._is_on_loopback):",
        "if False:",
        "shell/observability/test_read_only_http_server.py",
    ),
    _guard(
        "web/shell/context.py",
        "environment variable values are not redacted",
        "None if self.has_write_access(request) else",
        "None if True else",
        "shell/web/test_web_access_control.py",
    ),
    _guard(
        "kit/bus/accepted_connections.py",
        "anonymous connections are not limited",
        "if is_anonymous(caller) and self._anonymous >= self._limits.anonymous_peers_max:",
        "if False:",
        "shell/bus/test_bus_identity.py",
    ),
    # -- outgoing and incoming files
    _guard(
        "operations/tar_archives.py",
        "a link in an archive can point outside the destination",
        'if entry.linkname.startswith("/") or ups > depth or ".." in parts[ups:]:',
        "if False:",
        "unit/cli/test_archives.py",
    ),
    _guard(
        "operations/tar_archives.py",
        "an archive entry is written through a symbolic link",
        "os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW",
        "os.O_WRONLY | os.O_CREAT | os.O_TRUNC",
        "unit/cli/test_archives.py",
    ),
    _guard(
        "features/recovery/core/catalog.py",
        "a worker can forge the catalog of cluster backups",
        "if not hmac.compare_digest(signature, _compute_signature(content, master_key)):",
        "if not signature:",
        "unit/recovery/test_state_uploads.py",
    ),
    _guard(
        "features/recovery/workflows/state_store.py",
        "a worker can pass off an old cluster state as the newest",
        " or {(details.cluster_id, details.at), (parts[0].cluster_id, parts[0].at)} != {(cluster_id, at)}:",
        ":",
        "unit/recovery/test_state_uploads.py",
    ),
    _guard(
        "operations/cluster_backup/file.py",
        "a backup's key derivation cost is too low",
        "COST = 1 << 17",
        "COST = 1 << 14",
        "unit/cli/test_backup_file.py",
    ),
    _guard(
        "cli/formatting/redaction.py",
        "a support bundle contains label values",
        'key == "labels"',
        "False",
        "unit/cli/test_redaction.py",
    ),
    _guard(
        "kit/model/syntax/flatten.py",
        "a JSON listing contains registry credentials",
        "if fields.get(REGISTRY_AUTH):",
        "if False:",
        "unit/cli",
        "shell/cli/test_swarmctl_flags.py",
    ),
    # -- the permission check
    _guard(
        "dispatcher/core/permissions/protection.py",
        "what a login service trusts is not protected",
        "self.services.append(login)",
        "pass",
        "shell/permissions/test_permission_invariants.py",
    ),
    _guard(
        "dispatcher/core/permissions/check.py",
        "a handler's writes are not judged",
        "            self.check_change(old, new)\n",
        "",
        "shell/permissions/test_permission_invariants.py",
    ),
    _guard(
        "dispatcher/core/permissions/check.py",
        "an operator can run commands in a protected login service",
        'if reason := self._protection.get_reason("service", spec.annotations.name):',
        'if reason := "":',
        "shell/permissions/test_leader_permissions.py",
    ),
    _guard(
        "dispatcher/core/permissions/routes.py",
        "a hostname under another service's wildcard is free",
        "(host, _wildcard_of(host))",
        "(host,)",
        "shell/permissions/test_route_permissions.py",
    ),
    _guard(
        "kit/model/security/claims.py",
        "a derived port is not a claim",
        "return list_served_ports(self.spec)",
        "return tuple(each for each in list_served_ports(self.spec) if each.target_port)",
        "shell/permissions/test_route_permissions.py",
    ),
    _guard(
        "dispatcher/core/permissions/stack_isolation.py",
        "the leader lets a user change another stack's object",
        "if old is not None and not self.owns(old):",
        "if False:",
        "shell/permissions/test_permission_invariants.py",
    ),
    _guard(
        "dispatcher/core/permissions/logins.py",
        "an operator sends a stored login to another registry",
        " if is_same_registry(each, spec))",
        ")",
        "shell/releases/test_rollback_permissions.py",
    ),
    _guard(
        "dispatcher/core/permissions/check.py",
        "a dropped grant excuses a new denial",
        "denials.issubset(each.excused) and ",
        "",
        "shell/releases/test_rollback_permissions.py",
    ),
    _guard(
        "features/releases/core/rollback_targets.py",
        "a rollback trusts an operator's spec for a protected service",
        ".difference(known.protected) if",
        " if",
        "shell/releases/test_rollback_permissions.py",
    ),
    _guard(
        "dispatcher/core/permissions/users.py",
        "a removed user has an admin's permissions",
        "    if user is None:\n",
        "    if user is None:\n        return None\n",
        "shell/permissions/test_leader_permissions.py",
    ),
    _guard(
        "dispatcher/shell/requests.py",
        "two users' writes are judged against the same state",
        "async with self._admission_lock:",
        "async with asyncio.Lock():\n            self._unsettled = None",
        "shell/permissions/test_leader_permissions.py",
    ),
    # -- host paths in a sandbox
    _guard(
        "agent/drivers/isolation/argument_paths.py",
        "a URL counts as a path",
        '_URL.sub(" ", text)',
        "text",
        "unit/agent/test_isolation_of_processes.py::test_url_or_part_of_word_names_no_host_path",
    ),
    _guard(
        "agent/drivers/isolation/argument_paths.py",
        "an uploaded application names host paths",
        "    if container.image:\n        return\n",
        "",
        "unit/agent/test_isolation_of_processes.py::test_uploaded_application_names_no_host_path",
    ),
)
