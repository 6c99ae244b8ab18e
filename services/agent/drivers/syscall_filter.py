"""Installs the seccomp filter of a confined native process, and then executes its arguments.

The process driver runs this file as a script, as root, before the programs that create or enter the sandbox. The filter
therefore allows system calls that need a capability, which the task itself doesn't have. It denies the calls that an
unprivileged process can make but that container engines block, because they reach beyond the task's namespaces or
expose large parts of the kernel.

Denying user namespaces is essential. With one, a task could mount its own files over the programs that ``exec`` runs as
root inside the sandbox.

This file imports only the standard library, because it runs without the site directories.
"""

import os
import signal
import struct
import sys

_AUDIT_ARCHITECTURES = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
ARCHITECTURES = tuple(_AUDIT_ARCHITECTURES)
_CLONE, _UNSHARE, _SOCKET = (56, 220), (272, 97), (41, 198)
"""System call numbers, in the order of ``ARCHITECTURES``."""
_DENIED = {
    "add_key": (248, 217),
    "bpf": (321, 280),
    "fanotify_init": (300, 262),
    "io_uring_enter": (426, 426),
    "io_uring_register": (427, 427),
    "io_uring_setup": (425, 425),
    "kcmp": (312, 272),
    "keyctl": (250, 219),
    "migrate_pages": (256, 238),
    "move_pages": (279, 239),
    "open_by_handle_at": (304, 265),
    "perf_event_open": (298, 241),
    "pidfd_getfd": (438, 438),
    "quotactl": (179, 60),
    "quotactl_fd": (443, 443),
    "request_key": (249, 218),
    "syslog": (103, 116),
    "userfaultfd": (323, 282),
    "vmsplice": (278, 75),
}
_CLONE3 = 435
"""A filter can't read the flags of ``clone3``. If the call is reported as missing, C libraries use ``clone``."""
_LAST_KNOWN = 467
"""Calls with higher numbers are reported as missing. They include all calls of the x32 ABI."""
_CLONE_NEWUSER = 0x1000_0000
_SOCKET_FAMILIES = (1, 2, 10, 16)  # AF_UNIX, AF_INET, AF_INET6, and AF_NETLINK
_LOAD, _IF_EQUAL, _IF_GREATER, _IF_SET, _RETURN = 0x20, 0x15, 0x25, 0x45, 0x06
_NUMBER, _ARCHITECTURE, _FIRST_ARGUMENT = 0, 4, 16
"""Offsets in the kernel's ``struct seccomp_data``."""
_ALLOW, _EPERM, _ENOSYS, _EAFNOSUPPORT = 0x7FFF_0000, 0x5_0001, 0x5_0026, 0x5_0061
_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 22, 2
_LAUNCH_FAILED = 125

Instruction = tuple[int, int, int, int]
"""A classic BPF instruction: the operation, the instructions to skip if true and if false, and the operand."""


def build_filter(machine: str) -> list[Instruction]:
    """Return the filter for one of ``ARCHITECTURES``."""
    column = ARCHITECTURES.index(machine)

    def return_if(test: int, operand: int, result: int) -> list[Instruction]:
        return [(test, 0, 1, operand), (_RETURN, 0, 0, result)]

    def check_argument(number: int, tests: list[Instruction], otherwise: int) -> list[Instruction]:
        body = [(_LOAD, 0, 0, _FIRST_ARGUMENT), *tests, (_RETURN, 0, 0, otherwise)]
        return [(_IF_EQUAL, 0, len(body), number), *body]

    program = [(_LOAD, 0, 0, _ARCHITECTURE), (_IF_EQUAL, 1, 0, _AUDIT_ARCHITECTURES[machine]), (_RETURN, 0, 0, _ENOSYS)]
    program += [(_LOAD, 0, 0, _NUMBER), *return_if(_IF_GREATER, _LAST_KNOWN, _ENOSYS)]
    program += return_if(_IF_EQUAL, _CLONE3, _ENOSYS)
    for numbers in _DENIED.values():
        program += return_if(_IF_EQUAL, numbers[column], _EPERM)
    for numbers in (_CLONE, _UNSHARE):
        program += check_argument(numbers[column], return_if(_IF_SET, _CLONE_NEWUSER, _EPERM), _ALLOW)
    families = [*return_if(_IF_EQUAL, family, _ALLOW) for family in _SOCKET_FAMILIES]
    return [*program, *check_argument(_SOCKET[column], families, _EAFNOSUPPORT), (_RETURN, 0, 0, _ALLOW)]


def _install_filter_and_execute(command: list[str]) -> None:
    import ctypes  # noqa: PLC0415 - the agent imports this module, but never installs the filter

    program = build_filter(os.uname().machine)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_SECCOMP, ctypes.c_ulong(_SECCOMP_MODE_FILTER), header) != 0:
        sys.stderr.write(f"cannot install the task's seccomp filter: {os.strerror(ctypes.get_errno())}\n")
        sys.exit(_LAUNCH_FAILED)
    # Undo Python's own changes to signals and the environment, which the task would inherit.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.environ.pop("LC_CTYPE", None)
    os.execv(command[0], command)  # noqa: S606 - the driver builds this command


if __name__ == "__main__":
    _install_filter_and_execute(sys.argv[1:])
