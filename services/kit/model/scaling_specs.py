"""Specs and statuses of autoscaling and canary releases. SwarmKit has no equivalent."""

from swarmbus.kit.model.value import Value

METRIC_LABEL = "swarmbus.metric."
"""The prefix of the labels that hold metric commands in Docker's JSON."""


class ScaleTarget(Value):
    """The load per task that autoscaling aims for."""

    metric: str
    """``requests`` (in flight), ``rps``, ``cpu`` (cores), ``memory`` (bytes), or ``SERVICE.METRIC``."""
    value: float
    is_percent: bool = False
    """Whether a ``cpu`` or ``memory`` value is a percentage of the task's reservation, or else of its limit."""


class Autoscale(Value):
    """The range and the targets of an autoscaled service."""

    min_replicas: int = 1
    """The minimum number of replicas. With 0, an idle service scales to zero."""
    max_replicas: int
    targets: tuple[ScaleTarget, ...] = ()
    """The target that requires the most replicas decides."""
    scale_down_delay_s: float = 300.0
    """How long the load must stay lower before replicas are removed."""
    is_pinned: bool = False
    """Whether autoscaling is suspended, so that the service runs the number of replicas in its mode."""


class ScaleStatus(Value):
    """The autoscaler's latest decision. It is written only when the number of replicas changes."""

    replicas: int
    reason: str = ""
    changed_at: float = 0.0


class CanaryStep(Value):
    """One step of a canary release."""

    percent: float
    """The share of requests that the new version receives, from 0 to 100."""
    duration_s: float = 120.0
    is_manual: bool = False
    """Whether the step lasts until a user promotes the release, instead of for ``duration_s``."""


class CanaryStatus(Value):
    """The progress of an update whose new version runs alongside the stable version."""

    step: int = 0
    """The index of the current step in ``UpdateConfig.canary``."""
    percent: float = 0.0
    """The share of requests that gateways send to the new version. It changes when the step's tasks are running."""
    started_at: float = 0.0
    """When the step's tasks were running, or 0 while they are starting."""
    version: int = 0
    """The spec version with which the release started. Later versions differ only in ways that keep tasks running."""
    failure: str = ""
    """Always empty, except as the input of ``migrations/failed_canaries.py``."""
