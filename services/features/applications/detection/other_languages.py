"""Recognizes the languages that swarmbus doesn't build, and server code that must not be published as a site."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

from swarmbus.features.applications.detection.python import DEPENDENCY_FILES
from swarmbus.features.applications.detection.source_tree import find_source_files, read_optional_text


class OtherLanguage(NamedTuple):
    name: str
    manifests: tuple[str, ...]
    """Glob patterns, relative to the application's directory."""
    programs: str
    """A regular expression for the executables that need the language."""


PROCFILE_EXAMPLES: Final = {
    "Gemfile": (
        '# Use your Ruby version. Many patch releases are unavailable, so write ruby "~> 3.3.0" in the Gemfile.',
        "# The pg gem needs the package libpq. For Rails, set the variables RAILS_ENV=production and SECRET_KEY_BASE,",
        "# and add to the build: && SECRET_KEY_BASE_DUMMY=1 RAILS_ENV=production bundle exec rails assets:precompile",
        "packages: ruby=3.3 c-compiler cxx-compiler make pkg-config",
        "build: bundle config set --local without development:test && bundle install",
        "web: bundle exec puma -e production -b tcp://${LISTEN_HOST:-0.0.0.0}:$PORT",
    ),
    "composer.json": (
        "# Commit composer.phar, from https://getcomposer.org/download. Without dependencies, omit it and the build.",
        "# Put index.php and the other public files in public/, or name their directory after -t.",
        "# php -S is a development server. It ignores .htaccess, and serves every file in that directory.",
        "packages: php=8",
        "build: php composer.phar install --no-dev",
        "web: PHP_CLI_SERVER_WORKERS=4 php -d display_errors=0 -d log_errors=1 -S ${LISTEN_HOST:-0.0.0.0}:$PORT -t public",
    ),
    "pom.xml": (
        "# Use the Java version in pom.xml.",
        "packages: openjdk=21 maven",
        "build: mvn -B -DskipTests package",
        "web: java -Dserver.address=${LISTEN_HOST:-0.0.0.0} -Dserver.port=$PORT -jar target/*.jar",
    ),
}
"""The Procfile lines to suggest, by manifest."""
_LANGUAGES: Final = (
    OtherLanguage("PHP", ("composer.json", "index.php", "public/index.php"), "php|composer|heroku-php-.*"),
    OtherLanguage("Java", ("pom.xml", "build.gradle", "build.gradle.kts"), "java|mvnw?|gradlew?"),
    OtherLanguage("Rust", ("Cargo.toml",), "cargo|target/.*"),
    OtherLanguage(".NET", ("*.csproj", "*.fsproj", "*.sln", "*.slnx"), "dotnet|bin/publish.*"),
    OtherLanguage("Elixir", ("mix.exs",), "mix|elixir|_build/.*"),
    OtherLanguage("Ruby", ("Gemfile", "config.ru"), "ruby|bundle|rails|rake|rackup|puma"),
    OtherLanguage("Deno", ("deno.json", "deno.jsonc"), "deno"),
)
_SERVER_FILES: Final = (
    ".py", ".go", ".php", ".phtml", ".rb", ".ru", ".java", ".kt", ".scala", ".clj", ".jsp", ".rs", ".ex", ".exs",
    ".erl", ".gleam", ".cs", ".fs", ".asp", ".aspx", ".cfm", ".pl", ".cgi", ".lua", ".hs", ".ml", ".swift", ".dart",
    ".cr", ".nim", ".zig", ".c", ".cc", ".cpp", ".R", ".jl", ".jar", ".war", "Gemfile", "go.mod",
    "composer.json", "deno.json", "deno.jsonc", "pom.xml", "build.gradle", "build.gradle.kts", "hugo.toml", "hugo.yaml",
)  # fmt: skip  # several items per line
"""The endings of the names of files that belong to a program or a site generator."""
_SCRIPT_FILES: Final = (".js", ".mjs", ".cjs", ".ts", ".mts")
_SERVER_SCRIPT: Final = re.compile(
    r"""\b(?:Deno|Bun)\.serve\b|\bexports\.handler\b|\bexport default\s*\{\s*(?:port\b.*\s*)?(?:async )?fetch\b"""
    r"""|(?:\brequire\(|\bfrom\s*)["'](?:node:|npm:|jsr:)?(?:https?|http2|net|express|fastify|koa|hono|ws)["']"""
    r"""|https://deno\.land/|\(req\b[^,()]*, res\b[^,()]*\)|\bexport (?:const|(?:async )?function) (?:handler\b|onRequest)"""
)
_AUXILIARY_PATH: Final = re.compile(
    r"(?i)(?!public/|static/)(?:.*[/_-])?"
    r"(?:dummy|mocks?|fakes?|stubs?|samples?|fixtures?|demos?|examples?|tests?|e2e|cypress|scripts|tools)(?:[_-][^/]*)?/"
)
"""Matches a path in a directory of sample data or development tools, unless a build copies that directory to the site."""


def find_other_language(directory: Path) -> tuple[OtherLanguage, str] | None:
    """Return a language that no toolchain builds, with the manifest that shows that a directory uses it."""
    for language in _LANGUAGES:
        for file in (*sorted(directory.glob(pattern)) for pattern in language.manifests):
            return language, str(file.relative_to(directory))
    return None


def find_server_code(directory: Path, *, is_python_site: bool, is_published: bool) -> str:
    """Return the path of a file that shows that a directory is more than a static site, or an empty string.

    ``is_published`` means that the source files themselves are served, so every subdirectory is searched.
    Otherwise, sample data and development tools don't count.
    """

    def find(suffixes: tuple[str, ...]) -> list[Path]:
        files = find_source_files(directory, suffixes, is_exhaustive=is_published)
        return [each for each in files if is_published or not _AUXILIARY_PATH.match(str(each))]

    if found := find((*_SERVER_FILES, *(() if is_python_site else DEPENDENCY_FILES))):
        return str(found[0])
    scripts = (each for each in find(_SCRIPT_FILES) if not re.search(r"\.(min|config)\.|/vendor/", f"/{each}"))
    return next((str(each) for each in scripts if _SERVER_SCRIPT.search(read_optional_text(directory / each))), "")
