"""The messages between the leader's dispatcher and the runner process on the same node.

A *job* is one attempt to run work, such as a release. It ends with the leader's term at the latest, and the dispatcher
rejects the calls of a job that is over.
"""

from __future__ import annotations

from swarmbus.kit.messages.method import Call, Cast, Empty, Feed, Owner
from swarmbus.kit.model.stored_operations import StoredError
from swarmbus.kit.model.value import Value


class RunnerJob(Value):
    id: str
    key: str
    """Identifies the work. Jobs with the same key never overlap."""
    function: str
    """The coroutine function, as ``MODULE:NAME``. It takes a ``RunningJob``, and returns a value."""
    arguments: bytes
    user_key: bytes = b""
    """The public key of the user whose permissions apply. Empty for those of the control socket."""


class RunnerOrder(Value):
    """The jobs to cancel, or the job to start. When the stream ends, the runner cancels all jobs."""

    canceled: tuple[str, ...] = ()
    job: RunnerJob | None = None
    clock_offset_s: float = 0.0
    """The cluster's time minus the host's monotonic time."""


class JobRequest(Value):
    """A request of a running job."""

    job_id: str = ""


class JobOutput(JobRequest):
    """An event or the result of a job. Its function defines the type of ``value``."""

    value: bytes = b""
    error: StoredError | None = None


class OperationAttempt(Value):
    """The result of a job that runs or undoes a stored operation."""

    result: bytes = b""
    error: StoredError | None = None
    is_temporary: bool = False
    is_abandoned: bool = False


class OperationEvent(Value):
    """A line of an operation's output, or a warning to store with the operation."""

    text: str
    is_warning: bool = False


class SaveStepRequest(JobRequest):
    """Store the checkpoint of an operation."""

    step: str
    checkpoint: bytes
    is_forward_only: bool = False


def declare_job_call[Request: JobRequest, Reply: Value](
    name: str, request: type[Request], reply: type[Reply]
) -> Call[Request, Reply]:
    return Call(name=name, request=request, reply=reply, owner=Owner.DISPATCHER)


WATCH_JOBS = Feed(name="runner.watch_jobs", request=Empty, item=RunnerOrder, owner=Owner.DISPATCHER)
REPORT_EVENT = Cast(name="runner.report_event", message=JobOutput, owner=Owner.DISPATCHER)
FINISH_JOB = declare_job_call("runner.finish_job", JobOutput, Empty)
SAVE_STEP = declare_job_call("runner.save_step", SaveStepRequest, Empty)
