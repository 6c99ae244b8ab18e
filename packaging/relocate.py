"""Makes a copy of this Python use the system's CA certificates and time zones: relocate.py COPY

conda's builds look for them, and for OpenSSL's configuration, in the directory where they were installed. A server
lacks that directory, or else any user may own it.
"""

import os
import re
import sys
import sysconfig
from pathlib import Path

TIME_ZONES = "/usr/share/zoneinfo"


def relocate(copy: Path) -> None:
    # The paths are C strings, such as PREFIX/ssl/certs, so each keeps its position and is padded.
    path = re.compile(re.escape(os.fsencode(sys.base_prefix)) + rb"(/[^\0]*)")
    for library in copy.glob("lib/libcrypto.so*"):
        content = library.read_bytes()
        library.write_bytes(path.sub(lambda found: (b"/etc" + found[1]).ljust(len(found[0]), b"\0"), content))
    for settings in copy.glob("lib*/python3*/_sysconfig*"):
        settings.write_text(settings.read_text().replace(sysconfig.get_config_var("TZPATH"), TIME_ZONES))


if __name__ == "__main__":
    relocate(Path(sys.argv[1]))
