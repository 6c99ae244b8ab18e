"""The fork server, which loads the code that a node's processes share, and starts each process as a fork of itself.

The fork server is a new interpreter, ``python -P -m swarmbus.supervisor.fork_server``, whose standard input is a socket
connected to the supervisor. Its arguments and environment contain no secret.

The supervisor (``shell/fork_server_client.py``) first sends the environment, working directory, and lock that the
processes use. It then sends the name of each process to start.

Invariants: a forked process is a direct child of the supervisor. It inherits only loaded modules from the fork
server: no threads, sockets, random state, or secrets.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import json
import os
import random
import runpy
import signal
import socket
import sys
import traceback
from datetime import UTC, datetime
from importlib import import_module
from typing import NoReturn

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.msgpack import Decoder

from swarmbus.kit.bus.node_key import generate_key
from swarmbus.kit.lifecycle.process_title import set_process_title
from swarmbus.kit.lifecycle.settings import ProcessSettings, load_settings
from swarmbus.kit.messages.session import Assignments
from swarmbus.kit.messages.store import WatchItem
from swarmbus.kit.messages.supervise import Order
from swarmbus.kit.model.objects import Cluster, Node
from swarmbus.kit.model.security.credential_text import redact_credentials
from swarmbus.kit.runtime.host.processes import close_inherited_descriptors
from swarmbus.kit.runtime.log import Log, load_logger, set_up
from swarmbus.supervisor.core.plan import get_process_package
from swarmbus.supervisor.release_snapshot import redirect_imports_to

NAME_BYTES_MAX = 64
SETUP_BYTES_MAX = 1 << 17
COMMON_MODULES = (
    "swarmbus.kit.lifecycle.process",
    "swarmbus.kit.bus.zmq_dialer",
    "swarmbus.kit.bus.zmq_listener",
    "swarmbus.kit.bus.zmq_join_endpoint",
    "swarmbus.kit.bus.reconnect",
    "swarmbus.kit.bus.session",
    "swarmbus.kit.messages.input_limits",
    "swarmbus.kit.messages.registry",
    "swarmbus.kit.model.firewall.report",
    "swarmbus.kit.model.security.stored_logins",
    "swarmbus.kit.model.status.status_reasons",
    "swarmbus.kit.model.validation.validate",
    "swarmbus.kit.runtime.host.local_address",
    "swarmbus.kit.runtime.host.overlay_support",
    "swarmbus.kit.runtime.host.ownership",
    "concurrent.futures.thread",
    "encodings.idna",
    "http",
    "tempfile",
)
"""The modules that several processes load, which the fork server preloads so that they share one copy.

A process imports its own code after the fork. Python writes reference counts into objects, so a process copies the
pages that it uses. If its code were preloaded, all other processes would keep the original pages in memory too.
"""
_PR_SET_PDEATHSIG = 1


def load() -> None:
    for module in COMMON_MODULES:
        import_module(module)
    # Run the lazy initialization now, so that forked processes share its memory too: 6 MiB for OpenSSL and 2 MiB for
    # decoders.
    generate_key()
    load_logger()
    redact_credentials("a line that is long enough to compile the patterns")
    _warm_up_certificate_code()
    for kind in (Order, WatchItem, Assignments, Cluster, Node):
        Decoder(kind)


def _warm_up_certificate_code() -> None:
    """Create, parse, and verify a certificate of the kind that nodes use."""
    key, empty_name, date = ec.generate_private_key(ec.SECP256R1()), x509.Name([]), datetime(2000, 1, 1, tzinfo=UTC)
    certificate = x509.CertificateBuilder(empty_name, empty_name, key.public_key(), 1, date, date).sign(
        key, hashes.SHA256()
    )
    (read,) = x509.load_pem_x509_certificates(certificate.public_bytes(Encoding.PEM))
    read.verify_directly_issued_by(certificate)


def serve(supervisor: socket.socket) -> None:
    """Fork a process for each requested name until the supervisor disconnects. Reply with its PID."""
    # Disable the garbage collector. Nothing here becomes garbage, and a collection would write to memory pages that
    # forked processes could otherwise share.
    gc.disable()
    load()
    message, descriptors, _, _ = socket.recv_fds(supervisor, SETUP_BYTES_MAX, 2)
    if not message:
        return
    _lock, log = descriptors
    for descriptor in (1, 2):
        os.dup2(log, descriptor)
    os.close(log)
    setup = json.loads(message)
    os.chdir(setup["directory"])
    os.environ.clear()
    os.environ.update(setup["environment"])
    redirect_imports_to(os.environ["PYTHONPATH"].split(os.pathsep)[0])
    settings = load_settings(ProcessSettings)
    set_up("fork-server", settings.log_level, settings.log_format)
    gc.freeze()
    # Empty the type cache before forking. Otherwise, a forked process that replaced an entry would write to the cached
    # name, which copies a shared memory page.
    sys._clear_internal_caches()
    while name := supervisor.recv(NAME_BYTES_MAX).decode():
        supervisor.send(f"{name} {_fork_process(name, supervisor)}".encode())


def _fork_process(name: str, supervisor: socket.socket) -> int:
    """Start the named process with a double fork, and return its PID.

    The intermediate process exits, so the new process is reparented to the supervisor.
    """
    gate_read, gate_write = os.pipe()
    pid_read, pid_write = os.pipe()
    middle = os.fork()
    if middle == 0:
        pid = os.fork()
        if pid:
            os.write(pid_write, str(pid).encode())
            os._exit(0)
        os.close(gate_write)
        # Wait until the fork server closes the pipe, which it does after it has reaped the intermediate process of this
        # double fork.
        os.read(gate_read, 1)
        for descriptor in (gate_read, pid_read, pid_write):
            os.close(descriptor)
        supervisor.close()
        _run_process_as_main(name)
    os.close(gate_read)
    os.close(pid_write)
    pid = int(os.read(pid_read, NAME_BYTES_MAX))
    os.close(pid_read)
    os.waitpid(middle, 0)
    os.close(gate_write)
    return pid


def _import_process_code(package: str) -> None:
    """Import a process's code, or replace this process with a new interpreter if that fails.

    After an update of a source checkout, the code on disk may not work with the modules that are already loaded.
    """
    try:
        import_module(f"{package}.__main__")
    except Exception as error:  # noqa: BLE001 - a new interpreter reports the error if it persists
        cause = f"{type(error).__name__}: {error}"
        Log("fork-server").warning(
            "fork server failed to load the code of a node process", process=package, cause=cause
        )
        os.execve(sys.executable, (sys.executable, "-P", "-m", package), os.environ)  # noqa: S606 - no shell is used
    del sys.modules[f"{package}.__main__"]


def _run_process_as_main(name: str) -> NoReturn:
    """Run the process as if it had been started with ``python -m``."""
    os.setpgid(0, 0)
    devnull = os.open(os.devnull, os.O_RDONLY)
    os.dup2(devnull, 0)
    os.close(devnull)
    package = get_process_package(name)
    set_process_title(package)
    random.seed()
    _import_process_code(package)
    gc.freeze()  # Imported objects are never freed.
    gc.enable()
    code = 1
    try:
        runpy.run_module(package, run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # noqa: BLE001 - print the error and exit with code 1, as Python would
        traceback.print_exc()
    finally:
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    # setproctitle locates the arguments on first use, which fails after a child has replaced its environment.
    set_process_title("swarmbus.supervisor.fork_server")
    close_inherited_descriptors()  # The supervisor may have inherited descriptors from systemd or a shell.
    serve(socket.socket(fileno=os.dup(0)))
