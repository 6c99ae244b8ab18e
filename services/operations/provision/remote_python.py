"""Gives a virtual environment its own copy of its Python, so that a distribution upgrade can't remove the interpreter.

This module is sent with every script that runs on a host, and ``packaging/deb`` runs it. It downloads nothing.

The copy includes the shared libraries that Python links to, except for the C library. It prefers the system's libraries
while they exist, so that the node's OpenSSL keeps receiving the distribution's security updates.

Invariants: an environment uses a copy only after that copy has run. Every user can read and run a copy. When an
environment moves to another Python, the former one and its packages keep their paths for as long as a process runs it,
because that process may still import modules.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import struct
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

UPLOAD_SUFFIX = ".upload"
"""Appended to the installation directory for an uploaded Python, until it is copied. See ``host_python.py``."""
PYTHON_SUFFIX = ".python"
"""Appended to the installation directory for a Python that 0.5.0 uploaded, and that its installation links to."""
COPY = "python"
"""The directory of an environment's first copy."""
_LATER_COPY = "lib/cpython-"
"""Precedes the version in the directory of a later copy. The sandboxes of a node that is still running show ``lib``."""
MANIFEST = "copy.json"
"""Lists the files of a copy, and either the path and modification time of the original or the version of an upload."""
COPY_FAILED = "cannot copy Python into the installation"
FIND_CERTIFICATES = """
# Added by swarmbus: use the host's CA certificates, or else the bundled ones.
for _file in ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", sys.base_prefix + "/ssl/cacert.pem"):
    if os.path.exists(_file):
        os.environ.setdefault("SSL_CERT_FILE", _file)
"""
"""Appended to the ``ssl`` module of a conda build, which otherwise looks only in its installation directory."""
_CONDA_CERTIFICATES = "ssl/cacert.pem"
_DESCRIBE = "import asyncio, ctypes, json, os, ssl, sys, zlib; "
_DESCRIBE += "print(json.dumps([os.path.realpath(each) for each in "
_DESCRIBE += "(sys._base_executable, sys.base_prefix, os.path.dirname(os.__file__))]))"
_EXCLUDED = shutil.ignore_patterns(
    "*-packages", "sitecustomize.*", "config-*", "*.opt-?.pyc", "test", "_test*", "idlelib", "lib2to3", "*tkinter*"
)
_C_LIBRARY = r"(ld-.*|lib(c|m|dl|pthread|resolv|rt|util))\..*"
_SYSTEM_DIRECTORY = r"(/usr)?/lib(64)?(/\w+-linux-\w+)?"
_ERRORS = (OSError, ValueError, LookupError, struct.error)

# The structures and constants of elf(5).
_SEGMENT, _ENTRY = struct.Struct("<2I6Q"), struct.Struct("<2Q")
_PT_LOAD, _PT_DYNAMIC, _PT_NOTE, _READ_WRITE = 1, 2, 4, 6
_DT_NULL, _DT_STRTAB, _DT_STRSZ, _DT_RPATH, _DT_RUNPATH = 0, 5, 10, 15, 29
_PAGE_BYTES_MAX = 1 << 16


def get_upload_dir(home: Path) -> Path:
    return home.with_name(home.name + UPLOAD_SUFFIX)


def get_python_dir(home: Path) -> Path:
    return home.with_name(home.name + PYTHON_SUFFIX)


def get_copy_dir(home: Path) -> Path:
    """Return the directory of the copy that an environment uses, or would use."""
    with suppress(OSError):  # The interpreter is missing, or isn't a link.
        for name in re.findall(rf"^\.\./({_LATER_COPY}[\w.]+)/bin/", os.readlink(str(home / "bin" / "python3"))):
            return home / str(name)
    return home / COPY


def parse_version(text: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", text)]


def find_site_packages(home: Path, python: str = "bin/python3") -> Path:
    """Return the directory of an installation's packages, which may not exist. Those of former Pythons may be nearby."""
    found = sorted((home / "lib").glob("python3.*"), key=lambda each: parse_version(each.name)) or [home / "lib"]
    own = home / "lib" / os.path.basename(os.path.realpath(str(home / python)))
    return (own if own in found else found[-1]) / "site-packages"


def uses_system_packages(home: Path) -> bool:
    config = home / "pyvenv.cfg"
    return not config.is_file() or bool(re.search(r"(?i)system-site-packages\s*=\s*true", config.read_text()))


def read_manifest(copy: Path) -> dict[str, Any]:
    """Return the manifest of a copy, or an empty dict if the directory isn't one."""
    try:
        return dict(json.loads((copy / MANIFEST).read_bytes())) if (copy / MANIFEST).is_file() else {}
    except _ERRORS:
        return {}


def list_missing_files(copy: Path) -> list[Path]:
    return [copy / name for name in read_manifest(copy).get("files", ()) if not (copy / name).exists()]


def find_python_to_copy(home: Path) -> Path | None:
    """Return the interpreter of an environment that has no copy of it, or an outdated one. Runs nothing."""
    manifest = read_manifest(get_copy_dir(home))
    try:
        if uses_system_packages(home):  # A copy wouldn't find them.
            return None
        if not manifest:
            return home / "bin" / "python3"
        original = Path(manifest["original"])
        # Check the owners, because another user may have recreated a deleted path.
        is_trusted = all(each.lstat().st_uid in (0, home.stat().st_uid) for each in (original, *original.parents))
        return original if is_trusted and original.stat().st_mtime != manifest["modified_at"] else None
    except _ERRORS:
        return None


def keep_python(home: Path) -> str:
    """Create or refresh the copy in an environment that isn't in use. Return a warning if it keeps its interpreter."""
    program, copy = find_python_to_copy(home), get_copy_dir(home)
    if program is None:
        return ""
    try:
        if copy.exists() and not read_manifest(copy):
            return f"cannot copy Python, because the installation's directory `{copy.name}` contains other files"
        original, _, library = _describe_python(program)
        if library.name != find_site_packages(home).parent.name:
            raise OSError(f"{original} is now another version of Python")
        _replace_copy(home, program, copy)
    except _ERRORS as error:
        return f"cannot copy the host's Python, so a distribution upgrade may stop the node: {error}"
    return ""


def switch_python(home: Path, program: Path) -> None:
    """Make an environment that isn't in use run a copy of another interpreter. Raises OSError."""
    try:
        _, prefix, library = _describe_python(program)
        version = read_manifest(prefix).get("version") or library.name[len("python") :]
        _replace_copy(home, program, home / f"{_LATER_COPY}{version}")
    except _ERRORS as error:
        raise OSError(f"{COPY_FAILED}: {error}") from None
    (home / "lib" / library.name / "site-packages").mkdir(parents=True, exist_ok=True)
    config = home / "pyvenv.cfg"
    config.write_text(re.sub(r"(?m)^(version(_info)? *=).*", rf"\1 {version}", config.read_text()))


def set_location(home: Path, location: Path) -> None:
    """Configure an environment to find its copy at ``location``, because pyvenv.cfg needs an absolute path."""
    copy, config = get_copy_dir(home), home / "pyvenv.cfg"
    if read_manifest(copy):
        others = re.sub(r"(?m)^(home|executable|command|base-[\w-]+) *=.*\n?", "", config.read_text())
        config.write_text(f"home = {location / copy.relative_to(home) / 'bin'}\n{others}")


def list_python_dirs(home: Path) -> list[Path]:
    """Return an environment's copies, and the directories of its packages for each version of Python."""
    copies = filter(read_manifest, (home / COPY, *home.glob(f"{_LATER_COPY}*")))
    return [*copies, *home.glob("lib/python3.*")]


def list_unused_pythons(home: Path, alias: Path) -> list[Path]:
    """Return the directories of an environment's former Pythons that no process runs. ``alias`` may link to ``home``."""
    running = set()
    for process in Path("/proc").glob("[0-9]*"):
        command = program = ""
        with suppress(OSError):  # The process has exited, or belongs to another user.
            command = os.fsdecode((process / "cmdline").read_bytes())
            program = os.readlink(str(process / "exe")).replace(" (deleted)", "")
        # The path of a replaced installation's program has a suffix after ``home``.
        if command.startswith((f"{home}/", f"{alias}/")) or program.startswith((f"{home}/", f"{home}.")):
            running.add(Path(program))
    copy = get_copy_dir(home)
    if not read_manifest(copy) or not all(each.name.startswith("python3.") for each in running):
        return []
    used = {copy.name, find_site_packages(home).parent.name}
    used.update(name for each in running for name in (each.name, each.parent.parent.name))
    return [each for each in (*list_python_dirs(home), get_python_dir(home)) if each.name not in used]


def _replace_copy(home: Path, program: Path, copy: Path) -> None:
    fresh = home / f"{COPY}.new"
    try:
        name = _copy_python(program, fresh)
        shutil.rmtree(str(copy), ignore_errors=True)
        fresh.rename(copy)
    finally:
        shutil.rmtree(str(fresh), ignore_errors=True)
    # A former name such as python3.11 must keep working, because scripts and running nodes use it.
    former = (each for each in os.listdir(str(home / "bin")) if re.fullmatch(r"python3\.\d+", each))
    for link in {home / "bin" / each for each in ("python", "python3", name, *former)}:
        with suppress(FileNotFoundError):
            link.unlink()
        link.symlink_to(f"../{copy.relative_to(home)}/bin/{name}")


def _copy_python(program: Path, copy: Path) -> str:
    """Copy an interpreter, check that it runs, and return its name, such as python3.15."""
    original, prefix, library = _describe_python(program)
    executable = copy / "bin" / library.name
    if read_manifest(prefix):
        shutil.copytree(str(prefix), str(copy), symlinks=True, copy_function=_copy_file)
    else:
        target = copy / library.relative_to(prefix)
        shutil.copytree(str(library), str(target), ignore=_EXCLUDED, copy_function=_copy_file)
        modules = [library / each.relative_to(target) for each in target.rglob("*.so")]
        search_path = _copy_libraries([original, *modules], copy / "lib")
        if (prefix / _CONDA_CERTIFICATES).is_file():
            _relocate_conda_build(prefix, copy, target)
        executable.parent.mkdir()
        executable.write_bytes(set_library_path(original.read_bytes(), search_path))
        executable.with_name("python3").symlink_to(executable.name)
        files = [str(each.relative_to(copy)) for each in copy.rglob("*") if "__pycache__" not in each.parts]
        manifest = {"original": str(original), "modified_at": original.stat().st_mtime, "files": files}
        (copy / MANIFEST).write_text(json.dumps(manifest))
    for path in (copy, *copy.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path.parent == executable.parent else 0o644)
    if copy.resolve() not in _describe_python(executable)[2].parents:
        raise OSError(f"{original} cannot run in another directory")
    return library.name


def _relocate_conda_build(prefix: Path, copy: Path, library: Path) -> None:
    """Make a copy independent of ``prefix``, which may be deleted or belong to any user.

    OpenSSL's configuration there could load code. The one in /etc/ssl may have options that only the host's build knows.
    """

    def replace(found: re.Match[bytes]) -> bytes:
        # The paths are C strings, so each keeps its position and is padded.
        directory = b"/etc" if found[1].startswith(b"/ssl/cert") else b"/usr"
        return (directory + found[1]).ljust(len(found[0]), b"\0")[: len(found[0])]

    for each in copy.glob("lib/libcrypto.so*"):
        each.write_bytes(re.sub(re.escape(os.fsencode(prefix)) + rb"(/[^\0]*)", replace, each.read_bytes()))
    for each in library.glob("_sysconfig*"):
        each.write_bytes(re.sub(rb"""(\bTZPATH['"]: ['"])[^'"]*""", rb"\1/usr/share/zoneinfo", each.read_bytes()))
    (copy / _CONDA_CERTIFICATES).parent.mkdir()
    _copy_file(str(prefix / _CONDA_CERTIFICATES), str(copy / _CONDA_CERTIFICATES))
    with (library / "ssl.py").open("a") as file:
        file.write(FIND_CERTIFICATES)


def _describe_python(program: Path) -> list[Path]:
    """Return the paths of an interpreter's executable, prefix, and standard library."""
    done = subprocess.run((str(program), "-ISBc", _DESCRIBE), capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{program} failed: " + done.stderr.strip().rpartition("\n")[2])
    return [Path(each) for each in json.loads(done.stdout)]


def _copy_file(source: str, target: str) -> None:
    """Copy a file with its modification time, which keeps its bytecode valid, but without its security labels."""
    shutil.copyfile(source, target)
    status = os.stat(source)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))


def _copy_libraries(programs: list[Path], directory: Path) -> str:
    """Copy the shared libraries that programs need, and return the search path for the interpreter."""
    listing = subprocess.run(("ldd", *map(str, programs)), capture_output=True, text=True, check=False).stdout
    (directory / "fallback").mkdir(parents=True)
    system = set()
    for name, path in dict(re.findall(r"([^\s/]+) => (/.*) \(0x", listing)).items():
        if re.fullmatch(_C_LIBRARY, name):
            continue
        # libpython must match the copy of the standard library, so the system's is never used.
        is_shared = re.fullmatch(_SYSTEM_DIRECTORY, os.path.dirname(path)) and not name.startswith("libpython")
        if is_shared:
            system.add(os.path.dirname(path))
        _copy_file(path, str(directory / "fallback" / name if is_shared else directory / name))
    return ":".join(("$ORIGIN/../lib", *sorted(system), "$ORIGIN/../lib/fallback"))


def set_library_path(program: bytes, path: str) -> bytes:
    """Return an executable with ``DT_RPATH`` set, which also applies to the extension modules that it loads.

    The alternatives don't work. Hosts don't have patchelf. ``LD_LIBRARY_PATH`` would reach every program that the node
    starts, but not the Python processes that get a clean environment. A wrapper script would change the command lines
    by which an upgrade finds a node.

    The dynamic section and its strings can't grow in place, so new versions of both are appended as a segment. Its
    header replaces that of a note, which the loader doesn't need. No existing byte moves.
    """
    if not program.startswith(b"\x7fELF\x02\x01"):
        raise ValueError("the interpreter is not a 64-bit little-endian ELF file")
    table, count = struct.unpack_from("<32xQ16xH", program)
    table_end = table + count * _SEGMENT.size
    segments = list(_SEGMENT.iter_unpack(program[table:table_end]))
    last = {segment[0]: segment for segment in segments}
    loaded = [(offset, address, size) for kind, _, offset, address, _, _, size, _ in segments if kind == _PT_LOAD]

    _, _, offset, _, _, size, _, _ = last[_PT_DYNAMIC]
    entries = list(_ENTRY.iter_unpack(program[offset : offset + size]))
    entries = entries[: [tag for tag, _ in entries].index(_DT_NULL)]
    strings_at, strings_size = dict(entries)[_DT_STRTAB], dict(entries)[_DT_STRSZ]
    start = [offset + strings_at - address for offset, address, _ in loaded if address <= strings_at][-1]
    strings = program[start : start + strings_size] + os.fsencode(path) + b"\0"
    strings += bytes(-len(strings) % _ENTRY.size)

    padding = bytes(-len(program) % _PAGE_BYTES_MAX)
    end = max(address + size for _, address, size in loaded)
    new_offset, new_address = len(program) + len(padding), end + -end % _PAGE_BYTES_MAX
    changed = {_DT_STRTAB: new_address, _DT_STRSZ: len(strings), _DT_RPATH: strings_size, _DT_NULL: 0}
    entries = [each for each in entries if each[0] not in (*changed, _DT_RUNPATH)] + list(changed.items())
    dynamic = b"".join(_ENTRY.pack(*each) for each in entries)

    def build_header(kind: int, skipped: int, alignment: int) -> tuple[int, ...]:
        address, size = new_address + skipped, len(strings) + len(dynamic) - skipped
        return kind, _READ_WRITE, new_offset + skipped, address, address, size, size, alignment

    segments.remove(last[_PT_NOTE])
    segments[segments.index(last[_PT_DYNAMIC])] = build_header(_PT_DYNAMIC, len(strings), 8)
    segments.insert(segments.index(last[_PT_LOAD]) + 1, build_header(_PT_LOAD, 0, _PAGE_BYTES_MAX))
    headers = b"".join(_SEGMENT.pack(*each) for each in segments)
    return program[:table] + headers + program[table_end:] + padding + strings + dynamic


if __name__ == "__main__":
    failure = keep_python(Path(sys.argv[1]))
    set_location(Path(sys.argv[1]), Path(sys.argv[2]))
    sys.exit(failure or None)
