"""The dashboard's static files: those of the core and of each feature, and two that load the features."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

from aiohttp import web

from swarmbus.kit.features import load_parts
from swarmbus.web.shell.web_part import WebPart

_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_CORE_SCRIPT = Path(__file__).parents[1] / "dashboard" / "app.js"


def collect_static_files(parts: Iterable[WebPart]) -> dict[str, Path | bytes]:
    """Return the path of each file by its name, or the content of a generated one."""
    scripts = [*(part.script for part in parts if part.script), _CORE_SCRIPT]
    paths = [path for script in scripts for path in sorted(script.parent.iterdir()) if path.suffix in _TYPES]
    styles = [path for path in paths if path.suffix == ".css" and path.parent != _CORE_SCRIPT.parent]
    modules = ("releases.js", *(script.name for script in scripts))  # Features place their pages relative to its pages.
    files: dict[str, Path | bytes] = {
        # A browser runs the imports in order, and only if all of them load, so no page is silently missing.
        "main.js": "".join(f'import "./{name}";\n' for name in modules).encode(),
        "features.css": "".join(f'@import "{path.name}";\n' for path in styles).encode(),
    }
    for path in paths:
        assert path.name not in files, f"{path} has the name of another dashboard file"
        files[path.name] = path
    return files


@cache
def get_static_files() -> Mapping[str, Path | bytes]:
    return collect_static_files(load_parts(WebPart))


def create_static_response(name: str) -> web.Response:
    file = get_static_files().get(name)
    if file is None:
        return web.Response(status=404)
    body = file.read_bytes() if isinstance(file, Path) else file
    return web.Response(body=body, content_type=_TYPES[Path(name).suffix], charset="utf-8")
