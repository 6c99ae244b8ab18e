"""Makes a Node.js server listen on ``PORT`` instead of a fixed port, or on all addresses instead of a loopback one.

Native tasks share their node's ports, so a fixed one would rule out a second replica and a start-first update.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

from msgspec.structs import replace

from swarmbus.features.applications.builders.toolchain import BuildCommand, BuildRequest, Toolchain
from swarmbus.features.applications.special_variables import FIXED_PORT, LISTEN_ON_ALL

_MODULE: Final = "swarmbus-fixed-port"
_OPTION: Final = f"--require={_MODULE}"
_SCRIPT: Final = """\
const server = require("net").Server.prototype, listen = server.listen, port = Number(process.env.PORT);
server.listen = function (...args) {
  const first = args[0], isOwn = value => port && ["NUMBER", String(port)].includes(String(value));
  const widen = host => HOSTS.includes(host) ? "0.0.0.0" : host;
  if (first && isOwn(first.port)) args[0] = Object.assign({}, first, {port, host: widen(first.host)});
  else if (typeof first !== "object" && isOwn(first)) args = [port, ...args.slice(1).map(widen)];
  return listen.apply(this, args);
};
"""


def with_port_redirection(request: BuildRequest, toolchain: Toolchain) -> Toolchain:
    """Return the toolchain with a module that each task loads first, if a variable requests it."""
    port = request.env.get(FIXED_PORT, "")
    port = port if re.fullmatch(r"[1-9][0-9]{0,4}", port) else ""
    if not (port or request.is_set(LISTEN_ON_ALL)) or "node_modules" in toolchain.discarded:
        return toolchain
    hosts = '["localhost", "127.0.0.1", "::1"]' if request.is_set(LISTEN_ON_ALL) else "[]"
    script = shlex.quote(_SCRIPT.replace("NUMBER", port or "none").replace("HOSTS", hosts))
    line = f"mkdir -p node_modules && printf %s {script} > node_modules/{_MODULE}.js"
    warnings = toolchain.warnings
    if "NODE_OPTIONS" in request.env:
        warnings += ("the server keeps the address in its code, because NODE_OPTIONS is set",)
    return replace(
        toolchain,
        warnings=warnings,
        task_env={**toolchain.task_env, "NODE_OPTIONS": _OPTION},
        finish_commands=(*toolchain.finish_commands, BuildCommand(line, label="make the server listen on $PORT")),
    )
