"""Reads ``package.json``, and finds the command that serves a Node.js application or the output of its build."""

from __future__ import annotations

import json
import posixpath
import re
import shlex
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from swarmbus.features.applications.detection.go import GO_MOD
from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import (
    HOST,
    StartCommand,
    find_source_files,
    read_json_object,
    read_optional_text,
)
from swarmbus.features.applications.detection.static_site import format_serve_command

PACKAGE_JSON: Final = "package.json"
LOCK_FILES: Final = {
    "npm-shrinkwrap.json": "npm",
    "package-lock.json": "npm",
    "pnpm-lock.yaml": "pnpm",
    "yarn.lock": "yarn",
    "bun.lock": "bun",
    "bun.lockb": "bun",
}
"""The package manager of each lock file, in order of precedence."""
NUXT_SERVER: Final = ".output/server/index.mjs"
NEXT_SERVER: Final = ".next/standalone/server.js"
_DEVELOPMENT_SERVER: Final = re.compile(
    r"(?:(?<![\w/.-])|(?<=\.bin/)|(?<=@11ty/))"
    r"(?:vite(?! build)|(?:react-scripts|react-app-rewired|craco|docusaurus) start|parcel(?! build)"
    r"|(?:ng|vue-cli-service|webpack) serve|webpack-dev-server|(?:astro|next|nuxt|nuxi) (?:dev|preview)"
    r"|gatsby (?:develop|serve)|eleventy\b[^;&|]* --serve|live-server|lite-server|browser-sync)(?![\w/.-])"
)
_RELOADING_SERVER: Final = re.compile(r"""["'/](?:browser-sync|live-server|lite-server)["']""")
"""Matches a script file's reference to a development server."""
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
    ("@astrojs/node", "Astro", f"HOST={HOST} node dist/server/entry.mjs"),
    ("nuxt", "Nuxt", f"HOST={HOST} node {NUXT_SERVER}"),
    ("next", "Next.js", f"next start --hostname {HOST}"),
)
_NODE_ADAPTER_VERSIONS: Final = {"1": "@1", "2": "@5"}
"""The last version of adapter-node for each earlier major version of SvelteKit."""
_SERVER_PACKAGES: Final = ("express", "fastify", "koa", "hono", "elysia", "next", "nuxt", "@nestjs/core", "@hapi/hapi")
_BOT_PACKAGES: Final = ("discord.js", "eris", "telegraf", "grammy", "node-telegram-bot-api", "tmi.js")
_PROGRAMS: Final = frozenset({"node", "npm", "npx", "yarn", "pnpm", "bun", "bunx"})
_ENTRY_FILES: Final = ("server.js", "index.js", "app.js", "main.js", "server.mjs", "index.mjs")
_NESTED_ENTRY_FILES: Final = (
    "bin/www",
    *(f"{top}/{name}.js" for top in ("src", "server") for name in ("server", "index", "app", "main")),
)
_WATCHED_FILE: Final = re.compile(
    r"(nodemon|node --watch|tsx watch|ts-node-dev)"
    r"(?: --(?:respawn|transpile-only|inspect|legacy-watch)| -L| (?:-[ewi]|--ext|--watch|--ignore) \S+)*"
    r" (\w[\w./-]*|\./[\w./-]+)(?: (?:-[ewi]|--ext|--watch|--ignore) [^\s;&|]+)*"
)
_MIGRATION_COMMAND: Final = re.compile(
    r"(?:\w+=\S* )*(?:(?:npx|bunx|yarn|pnpm(?: exec)?) )?"
    r"(?:prisma (?:migrate deploy|db push)|drizzle-kit (?:migrate|push)|knex migrate:(?:latest|up)|payload migrate"
    r"|sequelize(?:-cli)? db:migrate|typeorm[\w-]* migration:run|mikro-orm migration:up|kysely migrate latest"
    r"|(?:node-pg-migrate|db-migrate|migrate-mongo|dbmate) up)(?: .*)?"
)
_SCRIPT_CALL: Final = re.compile(r"(?:npm run|(?:yarn|pnpm|bun)(?: run)?) ([\w:.-]+)")
_OWN_MIGRATION: Final = re.compile(
    r"(?:npx )?(?:node|tsx|ts-node|npm run|(?:yarn|pnpm|bun)(?: run)?) (?:--?\S+ )*(?:[\w./-]*/)?"
    r"(?:(?:(?:db|prisma|run)[:_-])?migrat(?:e|ions?)(?::(?:up|run|latest|deploy|prod))?|db:push)(?:\.[cm]?[jt]s)?"
)
"""Matches a step that runs a script whose name suggests a migration."""


class NodePackage(NamedTuple):
    """The parts of ``package.json`` that affect a deployment."""

    name: str
    scripts: Mapping[str, str]
    dependencies: Mapping[str, str]
    dev_dependencies: Mapping[str, str]
    engines: Mapping[str, str]
    package_manager: str
    main: str
    homepage: str
    workspaces: tuple[str, ...]
    """Glob patterns for the directories of the workspace's members."""
    sveltekit_adapter: str
    """The name of the SvelteKit adapter, such as ``node``, or an empty string."""

    @property
    def build_script(self) -> str:
        """The name of the script that builds the application, or an empty string. Heroku's own name takes precedence."""
        return next((name for name in ("heroku-postbuild", "build") if self.scripts.get(name)), "")

    @property
    def is_server(self) -> bool:
        return any(each in self.dependencies for each in _SERVER_PACKAGES)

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

    workspaces = data.get("workspaces")
    workspaces = workspaces.get("packages") if isinstance(workspaces, dict) else workspaces
    return NodePackage(
        name=str(data.get("name") or ""),
        scripts=read_table("scripts"),
        dependencies=read_table("dependencies"),
        dev_dependencies=read_table("devDependencies"),
        engines=read_table("engines"),
        package_manager=str(data.get("packageManager") or _read_development_manager(data.get("devEngines"))),
        main=str(data.get("main") or ""),
        homepage=str(data.get("homepage") or ""),
        workspaces=tuple(map(str, workspaces)) if isinstance(workspaces, list) else (),
        sveltekit_adapter=_find_sveltekit_adapter(
            directory, [*read_table("dependencies"), *read_table("devDependencies")]
        ),
    )


def _read_development_manager(engines: object) -> str:
    """Return the first entry of ``devEngines.packageManager`` in the form of ``packageManager``."""
    match engines:
        case {"packageManager": {"name": str()} as entry} | {"packageManager": [{"name": str()} as entry, *_]}:
            return f"{entry['name']}@{entry.get('version', '')}"
        case _:
            return ""


def _find_sveltekit_adapter(directory: Path, packages: Iterable[str]) -> str:
    """Return the installed adapter that the configuration imports. Among several, ``auto`` is the last choice."""
    installed = [found for each in packages if (found := re.fullmatch(r"(?:@sveltejs/|svelte-)adapter-(.+)", each))]
    config = _read_config(directory, "svelte") + _read_config(directory, "vite") if installed else ""
    names = [each[1] for each in installed if each[0] in config] or [each[1] for each in installed]
    return min(names, key=lambda each: (each == "auto", each != "node", each != "static"), default="")


def mentions_node(tokens: Collection[str], package: NodePackage) -> bool:
    """Return whether the names in an application's commands show that they run Node.js."""
    return any(
        posixpath.basename(each) in _PROGRAMS or "node_modules/" in each or each.endswith((".js", ".mjs", ".cjs"))
        for each in tokens
    ) or any(name in tokens for name in ("next", "nuxt", "pm2", "tsx", "ts-node") if package.depends_on(name))


def detect_node_commands(directory: Path, package: NodePackage) -> list[StartCommand]:
    """Return the command that starts a Node.js server or bot. A development server is never chosen."""
    has_pages = any(
        package.depends_on(each[0]) for each in (*_SERVER_BUILDERS, *_STATIC_BUILDERS) if each[0] != "webpack"
    )
    is_bot = not package.is_server and not has_pages and any(map(package.depends_on, _BOT_PACKAGES))
    sources = (
        (read_optional_text(directory / each) for each in find_source_files(directory, (".js", ".mjs", ".ts")))
        if is_bot
        else ()
    )
    if not is_bot or any(re.search(r"\bPORT\b|\.listen\(|\bBun\.serve\(", each) for each in sources):
        return _detect_server(directory, package)
    entries = (
        f"node {shlex.quote(name)}" for name in (package.main, "bot.js", *_ENTRY_FILES) if (directory / name).is_file()
    )
    lines = [each.line for each in _detect_server(directory, package)] or list(entries)
    return [StartCommand("a Node.js bot", line, process="worker") for line in lines[:1]]


def _detect_server(directory: Path, package: NodePackage) -> list[StartCommand]:
    start = _expand_script(package, "start")
    output = re.search(r"""output\s*:\s*["'](\w+)""", _read_config(directory, "next") * package.depends_on("next"))
    if output and output[1] == "export":
        return []
    if "start:prod" in package.scripts:
        return [StartCommand("Node.js", "npm run start:prod")]
    # In a workspace, Next.js writes its server to another path.
    if (
        output
        and output[1] == "standalone"
        and start in {"", "next start"}
        and any((directory / each).exists() for each in LOCK_FILES)
    ):
        return [StartCommand("Next.js", f"HOSTNAME={HOST} node {NEXT_SERVER}")]
    if (
        start.split()[:1] == ["nodemon"]
        and not package.depends_on("nodemon")
        and (line := _omit_watcher(package, start))
    ):
        return [StartCommand("Node.js", line)]
    if start and not _runs_development_server(directory, package, start):
        return [StartCommand("Node.js", "npm start")]
    if watched := re.fullmatch(
        r"bun (?:run )?--(?:hot|watch) (?:run )?([\w./-]+\.[jt]sx?)", package.scripts.get("dev", "")
    ):
        return [StartCommand("Bun", f"bun run {watched[1]}")]
    if (adapter := package.sveltekit_adapter) not in {"", "static"}:
        return [_build_sveltekit_command(directory, package, adapter)]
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
    lines = [f"node {shlex.quote(name)}" for name in entries] or _guess_server_lines(directory, package)
    return [StartCommand("Node.js", line) for line in lines]


def _guess_server_lines(directory: Path, package: NodePackage) -> list[str]:
    """Return the commands for a server that only its development script or a file in a subdirectory shows."""
    is_alone = not any((directory / name).exists() for name in (*DEPENDENCY_FILES, GO_MOD))
    if not package.is_server or not is_alone or detect_built_site(directory, package):
        return []
    if line := _omit_watcher(package, package.scripts.get("dev", "")):
        return [line]
    return [f"node {name}" for name in _NESTED_ENTRY_FILES if ".listen(" in read_optional_text(directory / name)]


def _omit_watcher(package: NodePackage, script: str) -> str:
    """Return the command that runs the file of a script such as ``nodemon app.js``, or an empty string."""
    script = f"nodemon {package.main or 'index.js'}" if script.strip() == "nodemon" else script
    if (found := _WATCHED_FILE.fullmatch(script.strip())) is None:
        return ""
    if not found[2].endswith(".ts"):
        return f"node {found[2]}"
    return next((f"{each} {found[2]}" for each in ("tsx", "ts-node") if package.depends_on(each)), "")


def split_build_script(package: NodePackage, commands: Iterable[str] | None) -> tuple[list[str], list[str]]:
    """Return the steps of the build script that migrate a database, and its other steps.

    With ``commands``, a step that only its name shows to be a migration counts only if one of them has the same step.
    """
    steps = [each.strip() for each in package.scripts.get(package.build_script, "").split("&&")]
    if any(re.search(r"""[;|&()"'`]|^cd """, each) for each in steps):
        return [], steps
    repeated = steps if commands is None else [x.strip() for line in commands for x in re.split("&&|\n", line)]

    def is_migration(step: str) -> bool:
        line = package.scripts.get(call[1], step) if (call := _SCRIPT_CALL.fullmatch(step)) else step
        is_known = _MIGRATION_COMMAND.fullmatch(line) and not re.search("[;|&]", line)
        return bool(is_known or (step in repeated and _OWN_MIGRATION.fullmatch(step)))

    migrations = list(filter(is_migration, steps))
    return migrations, [each for each in steps if each not in migrations]


def _build_sveltekit_command(directory: Path, package: NodePackage, adapter: str) -> StartCommand:
    if adapter in {"auto", "node"}:
        return StartCommand("SvelteKit", f"HOST={HOST} node build")
    kind = f"SvelteKit with adapter-{adapter}, which builds no Node.js server"
    return StartCommand(kind, "", is_certain=False, remedy=suggest_node_adapter(directory, package))


def suggest_node_adapter(directory: Path, package: NodePackage) -> str:
    """Return the steps that make SvelteKit build a Node.js server."""
    locked = (owner for name, owner in LOCK_FILES.items() if (directory / name).exists())
    manager = package.package_manager.partition("@")[0] or next(locked, "npm")
    major = re.search(r"\d+", {**package.dependencies, **package.dev_dependencies}.get("@sveltejs/kit", ""))
    version = _NODE_ADAPTER_VERSIONS.get(major[0] if major else "", "")
    tool = "svelte" if "adapter" in _read_config(directory, "svelte") else "vite"
    config = next((each.name for each in directory.glob(f"{tool}.config.*")), "svelte.config.js")
    return (
        f"run `{manager} add -D @sveltejs/adapter-node{version}`, and import the adapter from that package in {config}"
    )


def _runs_development_server(directory: Path, package: NodePackage, script: str) -> bool:
    """Return whether a script runs a development server, directly or through a file that isn't a server itself."""
    files = re.findall(r"\bnode ([\w./-]+)", script) + re.findall(r"\bgulp\b", script)
    texts = (
        read_optional_text(directory / f"{'gulpfile' if name == 'gulp' else name}{end}")
        for name in files
        for end in ("", ".js")
    )
    return bool(_DEVELOPMENT_SERVER.search(script)) or (
        not package.is_server and any(_RELOADING_SERVER.search(each) and ".listen(" not in each for each in texts)
    )


def detect_built_site(directory: Path, package: NodePackage) -> list[StartCommand]:
    """Return the command that serves the output of a front-end build tool."""
    if not package.build_script or package.sveltekit_adapter not in {"", "static"}:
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
            line = format_serve_command(output, is_single_page=is_single_page, prefix=prefix)
            kind = f"a static site built with {tool}"
            if url.netloc and name != "react-scripts":
                remedy = f"to serve the assets with the site, set the base URL to / in the {tool} configuration"
                return [StartCommand(f"{kind}, which loads its assets from {base}", line, (), False, remedy=remedy)]
            # Without an HTML plugin, webpack often builds only scripts and styles.
            is_certain = name != "webpack" or package.depends_on("html-webpack-plugin")
            return [StartCommand(kind, line, is_certain=is_certain)]
    return []


def _expand_script(package: NodePackage, name: str) -> str:
    """Return a script followed by the scripts that it runs, directly or indirectly."""
    names = [name]
    for caller in names:  # The list grows during the loop.
        script = package.scripts.get(caller, "")
        called = re.findall(r"\b(?:npm|yarn|pnpm)(?: run | |:)([\w:*-]+)", script)
        for arguments in re.findall(r"\b(?:npm-run-all|run-[sp]) ([^;&|]*)", script):
            called += re.findall(r"[\w:*-]+", arguments)
        names += [each for each in package.scripts if each not in names and any(fnmatchcase(each, e) for e in called)]
    return " ; ".join(filter(None, map(package.scripts.get, names)))


def _find_output_and_base(directory: Path, package: NodePackage, tool: str, default: str) -> tuple[str, str]:
    """Return a build's output directory and base URL, if its options or its configuration set them to literal values."""
    script = _expand_script(package, package.build_script)
    if tool == "@11ty/eleventy":
        config = _read_config(directory, "eleventy") + read_optional_text(directory / ".eleventy.js")
        found = re.search(r"""--output[= ]["']?([^\s"']+)""", script) or re.search(
            r"""\bdir\s*:\s*\{[^}]*\boutput\s*:\s*["']([^"']+)""", config
        )
        return posixpath.normpath(found[1] if found else default), ""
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
    except AttributeError, KeyError, StopIteration, TypeError, ValueError:
        return ""
