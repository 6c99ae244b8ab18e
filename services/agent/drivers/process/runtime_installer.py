"""Installs a runtime from package files, offline and without running link scripts: STAGING PREFIX

The packages are in ``STAGING/packages``, with ``Runtime.appended`` in the optional file ``appended.json``. The result is
``STAGING/prefix``, which works only after it is renamed to PREFIX, because many installed files contain that path.

The agent runs this file as a script, because untrusted packages need a sandbox. If its standard input is a pipe, it
stops when that pipe is closed.

Tasks only run a runtime's programs, so debugging information and the files in ``_UNUSED`` aren't installed.
"""

import json
import os
import re
import resource
import signal
import stat
import subprocess
import sys
import threading
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from swarmbus.kit.runtime.conda_package import extract_package, locate_member, replace_in_c_strings, write_entry_points
from swarmbus.kit.runtime.host.executable_headers import read_elf_requirements

MEMORY_BYTES_MAX = 4 << 30
THREADS_MAX = 4
_UNUSED = re.compile(
    r"""(?!.*(?i:licen[cs]e|copying|copyright|notice)[^/]*$)(
        # Only compilers and linkers read these.
        include/ | lib/(pkgconfig|cmake|pgxs)/ | lib/.*\.a$ | (bin/)?\w+-conda-linux-gnu[-/](bin/)?ld$
        | share/python_compiler_compat/ | bin/ecpg$ | etc/conda/test-files/
        # Tasks are only clients of SSH, and use only the libraries of Kerberos and LDAP.
        | (bin|libexec)/sshd | etc/moduli$ | bin/ldap | sbin/(kadmin|kdb5|kprop|krb5) | lib/krb5/plugins/kdb/
        # Most of these 3,000 files describe hardware terminals. psql also works without a description.
        | share/terminfo/\w+/(?!(?i:alacritty|ansi|contour|cygwin|dumb|eterm|foot|ghostty|gnome|iterm|kitty|konsole|linux
            |mintty|mlterm|ms-|nsterm|putty|rio|rxvt|screen|st|terminator|tmux|vscode|vt|wezterm|xterm))
        # These are manuals.
        | (share/)?man/ | share/(doc|gtk-doc|info)/
        # These are Python's tests, its installer of pip, and its desktop toolkit.
        | lib/python3[^/]+/((test|ensurepip|idlelib|tkinter|turtledemo)/ | lib-dynload/_(test|tkinter))
        | lib/(lib)?(tcl|tk)\d | lib/(itcl|tdbc[a-z]*|thread|sqlite)\d[\d.]*/ | bin/(idle|tclsh|wish)[\d.]*$
    )""",
    re.VERBOSE,
)
_UNUSED_MODULES = r"/(test|tests|pydoc_data|pycparser|barman)/"
"""No task imports these, so they need no bytecode."""


def _install_runtime(staging: Path, final_prefix: Path) -> None:
    appended, prefix = staging / "packages" / "appended.json", staging / "prefix"
    files = sorted(set((staging / "packages").iterdir()) - {appended})
    wheels = [each for each in files if each.suffix == ".whl"]
    _install_conda_packages([each for each in files if each not in wheels], prefix, final_prefix)
    libraries = [each for each in prefix.glob("lib/python3.*") if not each.is_symlink() and (each / "os.py").exists()]
    if wheels and len(libraries) != 1:
        raise ValueError("a runtime with wheels needs exactly one Python")
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(libraries[0] / "site-packages")
    if appended.exists():
        for name, text in json.loads(appended.read_bytes()).items():
            _append_text(prefix, name, text)
    for library in libraries:
        _compile_modules(prefix, library, final_prefix)


def _append_text(prefix: Path, name: str, text: str) -> None:
    path = (prefix / name).resolve()
    if not (path.is_relative_to(prefix.resolve()) and path.is_file()):
        raise ValueError(f"cannot append to {name!r}: the runtime has no such file")
    with path.open("ab") as file:
        file.write(text.encode())


def _install_conda_packages(files: list[Path], prefix: Path, final_prefix: Path) -> None:
    """Install packages in parallel. If several have the same path, the last one in ``files`` supplies it."""
    python = next((found[1] for each in files if (found := re.match(r"python-(\d+\.\d+)", each.name))), "")
    owners, overlapping = dict[str, Path](), set[Path]()

    def locate(name: str) -> str:
        return "" if _UNUSED.match(name) else locate_member(name, python)

    def claim(file: Path, name: str) -> str:
        if (path := locate(name)) and (owner := owners.setdefault(path, file)) != file:
            overlapping.update((owner, file))
            return ""
        return path

    # conda-forge's Python depends on libpython, but its executable contains a copy of that library.
    optional = {each for each in files if re.match(r"libpython-\d", each.name)}
    largest_first = sorted(set(files) - optional, key=os.path.getsize, reverse=True)
    prefix.mkdir()
    with ThreadPoolExecutor(min(THREADS_MAX, os.cpu_count() or 1)) as threads:
        list(threads.map(lambda x: _install_package(x, prefix, final_prefix, partial(claim, x)), largest_first))
    for file in files:
        if file in overlapping or (file in optional and _needs_libpython(prefix)):
            _install_package(file, prefix, final_prefix, locate)


def _install_package(file: Path, prefix: Path, final_prefix: Path, locate: Callable[[str], str]) -> None:
    extracted = extract_package(file, prefix, locate)
    if not extracted.is_complete:
        raise ValueError(f"{file.name} lacks info/paths.json, or a file that it lists")
    for path, placeholder, is_binary in extracted.prefixed:
        replace = replace_in_c_strings if is_binary else bytes.replace
        path.write_bytes(replace(path.read_bytes(), placeholder.encode(), bytes(final_prefix)))
    write_entry_points(extracted.entry_points, prefix, str(final_prefix))


def _needs_libpython(prefix: Path) -> bool:
    binaries = (each for each in (*prefix.glob("bin/*"), *prefix.glob("lib/**/*.so*")) if each.is_file())
    return any(name.startswith("libpython") for each in binaries for name in read_elf_requirements(each)[1])


def _compile_modules(prefix: Path, library: Path, final_prefix: Path) -> None:
    """Write the bytecode that the packages lack, because tasks can't, and would compile those modules at each start."""
    options = ("-qq", "-x", _UNUSED_MODULES, "--invalidation-mode", "unchecked-hash")
    paths = ("-s", str(prefix), "-p", str(final_prefix), str(library))
    command = (str(prefix / "bin" / library.name), "-I", "-m", "compileall", *options, *paths)
    # Exit code 1 means that a file has a syntax error, which is common among templates and examples.
    if (code := subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode) not in {0, 1}:
        raise ValueError(f"its Python exited with code {code}")


def _limit_resources() -> None:
    """Make sure that a shortage of memory stops the installation, and not the node's processes or tasks."""
    if resource.getrlimit(resource.RLIMIT_DATA)[1] == resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def _stop_when_input_closes() -> None:
    os.read(0, 1)
    os.killpg(0, signal.SIGKILL)


def _main(staging: str, final_prefix: str) -> int:
    os.umask(0o022)
    _limit_resources()
    if stat.S_ISFIFO(os.fstat(0).st_mode) and os.getpgrp() == os.getpid():
        threading.Thread(target=_stop_when_input_closes, daemon=True).start()
    try:
        _install_runtime(Path(staging), Path(final_prefix))
    except Exception as error:  # noqa: BLE001 - the errors of the archive formats have no common base class
        sys.stderr.write(f"{' '.join(str(error).split()) or type(error).__name__}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(_main(*sys.argv[1:]))
