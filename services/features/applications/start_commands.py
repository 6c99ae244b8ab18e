"""Gives a service of a stack file the command from its Procfile, or a detected one."""

from __future__ import annotations

from swarmbus.features.applications.detection.procfile import find_procfile_command
from swarmbus.spec.stack.local_files import StartCommandsPart

PART = StartCommandsPart(find_command=find_procfile_command)
