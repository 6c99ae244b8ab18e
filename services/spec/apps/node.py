"""Reads ``package.json``, and finds the command that serves a Node.js application or the output of its build."""

from __future__ import annotations

import json
import posixpath
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from swarmbus.spec.apps.source_tree import StartCommand, read_json_object, read_optional_text
from swarmbus.spec.apps.static_site import format_serve_command

PACKAGE_JSON: Final = "package.json"
_DEVELOPMENT_SERVER: Final = re.compile(
    r"(?<![\w/.-])(?:vite(?! build)|(?:react-scripts|react-app-rewired|craco|docusaurus) start|parcel(?! build)"
    r"|(?:ng|vue-cli-service|webpack) serve|webpack-dev-server|(?:astro|next|nuxt|nuxi) (?:dev|preview)"
    r"|gatsby (?:develop|serve)|eleventy --serve|live-server|lite-server|browser-sync)(?![\w/.-])"
)
_STATIC_BUILDERS: Final = (
    ("astro", "Astro", "dist", False),
    ("gatsby", "Gatsby", "public", False),
    ("@docusaurus/core", "Docusaurus", "build", False),
    ("@11ty/eleventy", "Eleventy", "_site", False),
    ("@sveltejs/adapter-static", "SvelteKit", "build", False),
    ("react-scripts", "Create React App", "build", True),
    ("@vue/cli-service", "Vue CLI", "dist", True),
    ("vite", "Vite", "dist", True),
    ("parcel", "Parcel", "dist", True),
    ("webpack", "webpack", "dist", True),
)
"""For each tool: its package, its name, its default output directory, and whether it builds a single page."""
_SERVER_BUILDERS: Final = (
    ("@sveltejs/adapter-node", "SvelteKit", "node build"),
    ("@astrojs/node", "Astro", "HOST=0.0.0.0 node dist/server/entry.mjs"),
    ("nuxt", "Nuxt", "node .output/server/index.mjs"),
    ("next", "Next.js", "next start"),
)
_ENTRY_FILES: Final = ("server.js", "index.js", "app.js", "main.js", "server.mjs", "index.mjs")


class NodePackage(NamedTuple):
    """The parts of ``package.json`` that affect a deployment."""

    scripts: Mapping[str, str]
    dependencies: Mapping[str, str]
    dev_dependencies: Mapping[str, str]
    engines: Mapping[str, str]
    package_manager: str
    main: str
    homepage: str
    has_workspaces: bool

    @property
    def build_script(self) -> str:
        """The name of the script that builds the application, or an empty string. Heroku's own name takes precedence."""
        return next((name for name in ("heroku-postbuild", "build") if self.scripts.get(name)), "")

    def depends_on(self, name: str) -> bool:
        return name in self.dependencies or name in self.dev_dependencies


def read_node_package(directory: Path) -> NodePackage | None:
    """Return a directory's ``package.json``, or None if it has none. Raises InvalidArgument."""
    if not (directory / PACKAGE_JSON).is_file():
        return None
    data = read_json_object(directory / PACKAGE_JSON)

    def read_table(key: str) -> dict[str, str]:
        table = data.get(key)
        return {name: str(value) for name, value in table.items()} if isinstance(table, dict) else {}

    return NodePackage(
        scripts=read_table("scripts"),
        dependencies=read_table("dependencies"),
        dev_dependencies=read_table("devDependencies"),
        engines=read_table("engines"),
        package_manager=str(data.get("packageManager") or ""),
        main=str(data.get("main") or ""),
        homepage=str(data.get("homepage") or ""),
        has_workspaces=bool(data.get("workspaces")),
    )


def detect_node_server(directory: Path, package: NodePackage) -> list[StartCommand]:
    """Return the command that starts a Node.js server. A development server is never chosen."""
    start = _expand_script(package, "start")
    if package.depends_on("next") and re.search(r"""output\s*:\s*["']export""", _read_config(directory, "next")):
        return []
    if "start:prod" in package.scripts:
        return [StartCommand("Node.js", "npm run start:prod")]
    if start and not _DEVELOPMENT_SERVER.search(start):
        return [StartCommand("Node.js", "npm start")]
    for name, kind, line in _SERVER_BUILDERS:
        if package.depends_on(name) and package.build_script:
            return [StartCommand(kind, line)]
    entries = [
        name
        for name in dict.fromkeys(map(posixpath.normpath, filter(None, (package.main, *_ENTRY_FILES))))
        if re.search(r"\.listen\(", read_optional_text(directory / name))
    ]
    if posixpath.normpath(package.main) in entries:
        entries = entries[:1]
    return [StartCommand("Node.js", f"node {shlex.quote(name)}") for name in entries]


def detect_built_site(directory: Path, package: NodePackage) -> list[StartCommand]:
    """Return the command that serves the output of a front-end build tool."""
    if not package.build_script:
        return []
    if package.depends_on("next"):
        return [StartCommand("a static Next.js site", format_serve_command("out"))]
    if output := _find_angular_output(directory):
        return [StartCommand("an Angular site", format_serve_command(output, is_single_page=True))]
    for name, tool, default, is_single_page in _STATIC_BUILDERS:
        if package.depends_on(name):
            output, base = _find_output_and_base(directory, package, name, default)
            url = urlsplit(base)
            prefix = url.path if url.path.startswith("/") and not (url.netloc and name != "react-scripts") else ""
            is_remote = bool(url.netloc) and name != "react-scripts"
            warnings = (
                (f"the site loads its assets from {base}, which is its configured base URL",) if is_remote else ()
            )
            line = format_serve_command(output, is_single_page=is_single_page, prefix=prefix)
            # Don't assume that webpack or Vite builds a static site. Without an HTML plugin, webpack often builds only
            # scripts and styles, and with SvelteKit, Vite builds a server.
            is_certain = (name != "webpack" or package.depends_on("html-webpack-plugin")) and (
                name != "vite" or not package.depends_on("@sveltejs/kit")
            )
            return [StartCommand(f"a static site built with {tool}", line, warnings, is_certain)]
    return []


def _expand_script(package: NodePackage, name: str) -> str:
    """Return a script followed by the scripts that it runs directly."""
    script = package.scripts.get(name, "")
    called = re.findall(r"\b(?:npm|yarn|pnpm)(?: run)? ([\w:-]+)", script)
    return " ; ".join(filter(None, (script, *(package.scripts.get(each) for each in called))))


def _find_output_and_base(directory: Path, package: NodePackage, tool: str, default: str) -> tuple[str, str]:
    """Return a build's output directory and base URL, if its options or its configuration set them to literal values."""
    script = _expand_script(package, package.build_script)
    config = _read_config(directory, "vue" if tool == "@vue/cli-service" else tool)

    def find_setting(keys: str, flags: str) -> str:
        found = re.search(rf"""--(?:{flags})[= ]["']?([^\s"']+)""", script) or re.search(
            rf"""\b(?:{keys})\s*:\s*(?:(?:path\.)?(?:resolve|join)\(__dirname,\s*)?["'`]([^"'`$]+)["'`]""", config
        )
        return found[1] if found else ""

    output = find_setting("outDir|outputDir" + ("|path" if tool == "webpack" else ""), "outDir|out-dir|dist-dir|dest")
    root = find_setting("root", "root") if tool == "vite" and not re.search(r"outDir\s*:[^,]*__dirname", config) else ""
    base = package.homepage if tool == "react-scripts" else find_setting("base|publicPath", "base|public-url")
    return posixpath.normpath(posixpath.join(root, output or default)), base


def _read_config(directory: Path, tool: str) -> str:
    """Return the text of a tool's configuration file, without comment lines."""
    text = "".join(read_optional_text(directory / f"{tool}.config.{end}") for end in ("js", "mjs", "cjs", "ts", "mts"))
    return re.sub(r"(?m)^\s*(?://|/?\*).*", "", text)


def _find_angular_output(directory: Path) -> str:
    try:
        name, project = next(iter(json.loads(read_optional_text(directory / "angular.json"))["projects"].items()))
        build: dict[str, Any] = (project.get("architect") or project["targets"])["build"]
        output = build["options"].get("outputPath", f"dist/{name}")
        if isinstance(output, dict):
            return posixpath.normpath(f"{output['base']}/{output.get('browser', 'browser')}")
        return f"{output}/browser" if build["builder"].endswith(":application") else str(output)
    except (AttributeError, KeyError, StopIteration, TypeError, ValueError):
        return ""
