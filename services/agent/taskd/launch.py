"""Starts a task with one posix_spawn of a shell that joins the task's cgroups and then execs the task's command.

taskd doesn't use fork for this, so the cost of a start doesn't grow with taskd's memory size. The shell script consists
of fixed fragments. All user input is passed as positional parameters, so it can't be interpreted as code. The script
sets no variables, so none can leak into the task's environment.
"""

from __future__ import annotations

import os
import resource
import signal
from contextlib import suppress

from swarmbus.agent.taskd.cgroups import available_memory
from swarmbus.agent.taskd.processes import TASK_ID_VARIABLE
from swarmbus.agent.taskd.records import Json, TaskSpec
from swarmbus.kit import portable

SHELL = "/bin/sh"
PYTHON_OPTIONS = ("-I", "-S", "-E")
"""The Python options that taskd runs with. They also keep the environment from disabling UTF-8 mode."""
_PRLIMIT = ("/usr/bin/prlimit", "/bin/prlimit")
_SETPRIV = ("/usr/bin/setpriv", "/bin/setpriv")
LAUNCH_FAILED = 125
"""The exit code of a task that failed before its command ran. Its standard error has the reason."""

_OOM_SCORE_FILE = "/proc/self/oom_score_adj"
_OOM_SCORE = -900
_NODE_BYTES = 100 << 20
"""An upper estimate of the memory that one of the node's own processes uses. Used to compute a task's OOM score."""
DEFAULT_SIGNALS = tuple(
    number
    for number in sorted(signal.valid_signals())
    if number not in {signal.SIGKILL, signal.SIGSTOP} and number < 32
)


def find_setpriv() -> str | None:
    """Return the path of setpriv, which switches users and drops privileges, if it is installed."""
    return _find_first_executable(_SETPRIV)


def find_prlimit() -> str | None:
    """Return the path of prlimit, which sets resource limits, if it is installed."""
    return _find_first_executable(_PRLIMIT)


class TaskLauncher:
    """Starts tasks.

    taskd raises its own file descriptor limit to the maximum, and lowers its OOM score to protect itself from the OOM
    killer. Tasks are started with the original values of both settings instead. After a re-exec, the originals can't be
    read from the process anymore, so they are passed in ``inherited``, which is the result of ``export_state_for_reexec``.
    """

    def __init__(self, inherited: Json) -> None:
        files_soft, files_hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._files_soft = int(str(inherited.get("files_soft", files_soft)))
        self._oom_score = int(str(inherited.get("oom_score", _read_oom_score())))
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_hard, files_hard))
        # Ignore a failure, because some environments don't allow even root to lower its OOM score.
        with suppress(OSError), open(_OOM_SCORE_FILE, "w") as file:
            file.write(str(_OOM_SCORE))

    def export_state_for_reexec(self) -> Json:
        """Return the original file descriptor limit and OOM score, which taskd can't read from the process after a
        re-exec.
        """
        return {"files_soft": self._files_soft, "oom_score": self._oom_score}

    def start(self, spec: TaskSpec, groups: tuple[str, ...], stdout: str, stderr: str, *, rlimits: bool) -> int:
        """Start the task in its own session and return its PID. Raises OSError.

        If ``rlimits`` is set, memory is limited per process instead of by cgroup.
        """
        environment = build_task_environment(spec)
        environment[TASK_ID_VARIABLE] = spec.id
        script, arguments = self._build_launch_script(spec, groups, rlimits=rlimits)
        wrapper_args = (*ulimit_args(spec), *spec.network, *spec.sandbox)
        opened = (
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            # Open the output FIFOs for reading too, so that the task neither blocks on open nor gets SIGPIPE while
            # taskd is down.
            (os.POSIX_SPAWN_OPEN, 1, stdout, os.O_RDWR, 0),
            (os.POSIX_SPAWN_OPEN, 2, stderr, os.O_RDWR, 0),
        )
        return portable.spawn_in_new_session(
            SHELL,
            ("sh", "-c", script, "taskd", *arguments, *wrapper_args, *build_privilege_drop_args(spec), *spec.command),
            environment,
            file_actions=opened,
            setsigdef=DEFAULT_SIGNALS,
        )

    def _build_launch_script(self, spec: TaskSpec, groups: tuple[str, ...], *, rlimits: bool) -> tuple[str, list[str]]:
        steps: list[tuple[str, str]] = [('echo 0 >"$1/cgroup.procs"', group) for group in groups]
        steps += oom_score_step(spec, self._oom_score)
        if self._files_soft != resource.RLIM_INFINITY:
            steps.append(('ulimit -S -n "$1"', str(self._files_soft)))
        if rlimits and spec.memory_bytes:
            steps.append(('ulimit -d "$1"', str(max(spec.memory_bytes // 1024, 1))))
        steps.append(('cd "$1"', "/" if spec.sandbox else spec.directory))
        script = "".join(f"{command} || exit {LAUNCH_FAILED}; shift; " for command, _ in steps)
        return f'{script}unset OLDPWD; exec "$@"', [argument for _, argument in steps]


def oom_score_step(spec: TaskSpec, node_score: int | None = None) -> tuple[tuple[str, str], ...]:
    """Return the shell command, if one is needed, that makes the OOM killer choose a task before the node's own
    processes.

    A negative ``oom_score_adj`` in the spec is used as is. ``node_score`` is the OOM score adjustment of the node's
    processes, and defaults to that of the current process. If it is negative, those processes are already protected. In
    some environments, such as containers, they can't lower their score, and the kernel chooses its victim by memory
    size. The task's score is then raised so that it appears larger than they are.
    """
    own = _read_oom_score()
    node = own if node_score is None else node_score
    default_score = 0 if node < 0 else min(node + -(-1000 * _NODE_BYTES // available_memory()), 1000)
    score = spec.oom_score_adj if spec.oom_score_adj < 0 else max(spec.oom_score_adj, default_score)
    return () if score == own else ((f'echo "$1" >{_OOM_SCORE_FILE}', str(score)),)


def build_task_environment(spec: TaskSpec) -> dict[str, str]:
    """Return a task's environment, including the variables that are stored only in memory. Raises OSError."""
    entries = list(spec.env)
    if spec.environment:
        with open(spec.environment, "rb") as file:
            entries += os.fsdecode(file.read()).split("\0")[:-1]
    return dict(entry.partition("=")[::2] for entry in entries)


def ulimit_args(spec: TaskSpec) -> tuple[str, ...]:
    """Return the arguments that prefix a command to set the task's resource limits."""
    return (find_prlimit() or _PRLIMIT[0], *spec.ulimits, "--") if spec.ulimits else ()


def build_privilege_drop_args(spec: TaskSpec, *extra_options: str) -> tuple[str, ...]:
    """Return the arguments that drop privileges before a command runs, or none if there is nothing to do.

    ``extra_options`` are additional options for ``setpriv``.
    """
    options = [*extra_options]
    if spec.user is not None:
        options += ["--reuid", str(spec.user.uid), "--regid", str(spec.user.gid)]
        groups = ",".join(map(str, spec.user.groups))
        options += ["--groups", groups] if groups else ["--clear-groups"]
    if spec.low_ports:
        options += ["--inh-caps", "+net_bind_service", "--ambient-caps", "+net_bind_service"]
    if spec.no_new_privileges:
        options.append("--no-new-privs")
    return (find_setpriv() or _SETPRIV[0], *options, "--") if options else ()


def _find_first_executable(paths: tuple[str, ...]) -> str | None:
    return next((path for path in paths if os.access(path, os.X_OK)), None)


def _read_oom_score() -> int:
    with open(_OOM_SCORE_FILE) as file:
        return int(file.read())
