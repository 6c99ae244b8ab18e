"""Starts taskd, the daemon that supervises native process tasks.

Run this file by path: ``python -I -S -E …/taskd/__main__.py --tasks-dir=… --socket=…``.
"""

import os
import sys

# Append to sys.path instead of prepending, so that no file in or next to this source tree can shadow a standard library
# module.
sys.path.append(os.path.abspath(f"{__file__}/../../../.."))

from swarmbus.agent.taskd.daemon import main

if __name__ == "__main__":
    sys.exit(main(sys.argv))
