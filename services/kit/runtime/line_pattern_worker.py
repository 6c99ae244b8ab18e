"""Matches log lines against a regular expression. ``line_pattern`` runs this file as a script, without site packages.

Each input message is a marshaled list of byte strings, preceded by its length. The first message has only the pattern.
The response to each later message is one byte per line, which is 1 for a match.

If one message takes more CPU time than the first argument allows, the kernel kills this process with SIGPROF.
"""

import marshal
import os
import re
import signal
import sys

LENGTH_BYTES = 4


def _read_message() -> list[str] | None:
    length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES))
    if not length:
        return None
    lines = marshal.loads(sys.stdin.buffer.read(length))  # noqa: S302 - only the parent process writes to this pipe
    return [line.decode(errors="replace") for line in lines]


def main(cpu_limit_s: float) -> None:
    # Lower the priority only slightly, because at the lowest priority even simple searches would get no CPU time on a
    # busy host.
    os.nice(5)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGPROF})
    signal.setitimer(signal.ITIMER_PROF, cpu_limit_s)
    search = re.compile("".join(_read_message() or ())).search
    while (lines := _read_message()) is not None:
        signal.setitimer(signal.ITIMER_PROF, cpu_limit_s)
        sys.stdout.buffer.write(bytes(search(line) is not None for line in lines))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(float(sys.argv[1]))
