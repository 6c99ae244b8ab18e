"""Makes a Node.js server with a fixed port in its code listen on ``PORT``.

Native tasks share their node's ports, so a fixed one would rule out a second replica and a start-first update.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

from msgspec.structs import replace

from swarmbus.kit.model.workloads.app_variables import FIXED_PORT
from swarmbus.operations.builders.toolchain import BuildCommand, BuildRequest, Toolchain

_MODULE: Final = "swarmbus-fixed-port"
_OPTION: Final = f"--require={_MODULE}"
_SCRIPT: Final = """\
const server = require("net").Server.prototype, listen = server.listen, port = Number(process.env.PORT);
server.listen = function (...args) {
  const first = args[0];
  if (port && first && String(first.port) === "NUMBER") args[0] = Object.assign({}, first, {port});
  else if (port && typeof first !== "object" && String(first) === "NUMBER") args[0] = port;
  return listen.apply(this, args);
};
"""


def with_port_redirection(request: BuildRequest, toolchain: Toolchain) -> Toolchain:
    """Return the toolchain with a module that each task loads first, if ``FIXED_PORT`` is a number."""
    port = request.env.get(FIXED_PORT, "")
    if not re.fullmatch(r"[1-9][0-9]{0,4}", port) or "node_modules" in toolchain.discarded:
        return toolchain
    script = shlex.quote(_SCRIPT.replace("NUMBER", port))
    line = f"mkdir -p node_modules && printf %s {script} > node_modules/{_MODULE}.js"
    warnings = toolchain.warnings
    if "NODE_OPTIONS" in request.env:
        warnings += (f"{FIXED_PORT} has no effect, because NODE_OPTIONS is set; make the server listen on PORT",)
    return replace(
        toolchain,
        warnings=warnings,
        task_env={**toolchain.task_env, "NODE_OPTIONS": _OPTION},
        finish_commands=(*toolchain.finish_commands, BuildCommand(line, label=f"replace port {port} with $PORT")),
    )
