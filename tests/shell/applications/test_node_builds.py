"""Tests Node.js builds. Releases come from a mirror in a local directory, whose executables are shell scripts."""

from __future__ import annotations

import hashlib
import json
import os
import platform
import shutil
import socket
import subprocess
import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmbus.features.applications.builders.binaries import check_native_modules, select_binaries
from swarmbus.features.applications.builders.node import language
from swarmbus.features.applications.builders.node.distributions import NodeInstallation
from swarmbus.features.applications.builders.node.fixed_port import with_port_redirection
from swarmbus.features.applications.builders.node.install_variables import select_install_variables
from swarmbus.features.applications.builders.node.language import prepare_node
from swarmbus.features.applications.builders.node.native_modules import list_native_module_remedies
from swarmbus.features.applications.builders.node.package_managers import (
    choose_package_manager,
    list_resolution_remedies,
)
from swarmbus.features.applications.builders.node.unbuilt_packages import warn_about_unbuilt_packages
from swarmbus.features.applications.builders.node.version_ranges import parse_version, satisfies_range
from swarmbus.features.applications.builders.packaging import build_app_files
from swarmbus.features.applications.builders.toolchain import PLACEHOLDER, BuildRequest, Toolchain
from swarmbus.features.applications.cluster_builds.image_build import build_app_image
from swarmbus.features.applications.detection.node import read_node_package
from swarmbus.kit.errors import FailedPrecondition, InvalidArgument
from swarmbus.operations.packages.build_cache import walk_files
from tests.support.inputs.source_apps import create_build_request, write_files

RELEASES = {"v26.1.0": "Lithium", "v23.1.0": False, "v22.2.0": "Jod", "v22.1.0": "Jod", "v18.0.0": "Hydrogen"}
BOTH = ("aarch64", "x86_64")


def package(**fields: object) -> dict[str, str]:
    return {"package.json": json.dumps(fields)}


@pytest.fixture(autouse=True)
def _without_conda_forge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMBUS_CONDA_MIRROR", (tmp_path / "missing").as_uri())


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A release mirror, on a host that has no Node.js."""
    mirror = write_files(
        tmp_path / "mirror",
        {"index.json": json.dumps([{"version": name, "lts": lts} for name, lts in RELEASES.items()])},
    )
    for version in RELEASES:
        (mirror / version).mkdir()
        checksums = ""
        for name in (f"node-{version}-linux-{architecture}" for architecture in ("x64", "arm64")):
            files = {"bin/node": f"#!/bin/sh\n# {name}\n", "lib/node_modules/npm/package.json": '{"version": "10.0.0"}'}
            path = mirror / version / f"{name}.tar.gz"
            with tarfile.open(path, "w:gz") as archive:
                archive.add(write_files(tmp_path / name, files), name)
            checksums += f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        (mirror / version / "SHASUMS256.txt").write_text(checksums)
    (tmp_path / "bin").mkdir()
    for name in ("tar", "gzip"):
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("NODEJS_ORG_MIRROR", mirror.as_uri())
    return mirror


@pytest.mark.parametrize(
    ("text", "accepted", "rejected"),
    [
        ("20.x", "20.0.0 20.9.1", "19.9.9 21.0.0"),
        ("v20.1.2", "20.1.2", "20.1.3"),
        ("^18.17 || >= 20", "18.17.0 18.20.0 24.0.0", "18.16.9 19.0.0"),
        ("~18.2.1", "18.2.1 18.2.9", "18.2.0 18.3.0"),
        ("^0.10.3", "0.10.4", "0.11.0"),
        (">18 <=22", "19.0.0 22.9.0", "18.9.0 23.0.0"),
        ("18 - 20.1", "18.0.0 20.1.9", "17.9.0 20.2.0"),
        ("*", "0.1.0 22.0.0", ""),
    ],
)
def test_version_ranges_follow_npm_semantics(text: str, accepted: str, rejected: str) -> None:
    versions = f"{accepted} {rejected}".split()
    assert [each for each in versions if satisfies_range(parse_version(each), text)] == accepted.split()


@pytest.mark.parametrize(
    ("files", "version"),
    [
        (package(), "v26.1.0"),
        (package(engines={"node": "23.x"}) | {".nvmrc": "18"}, "v23.1.0"),
        (package() | {".nvmrc": "# pinned\r\nlts/hydrogen\r\n"}, "v18.0.0"),
        (package() | {".node-version": "22.1"}, "v22.1.0"),
        (package() | {".tool-versions": "python 3.12\nnodejs 23.1.0"}, "v23.1.0"),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_requested_nodejs_version_is_bundled_for_each_architecture(
    tmp_path: Path, files: dict[str, str], version: str
) -> None:
    found = prepare_node(create_build_request(tmp_path, files, "npm start", architectures=BOTH))
    assert {name: (paths[0] / "bin/node").read_text().split()[-1] for name, paths in found.runtimes.items()} == {
        "aarch64": f"node-{version}-linux-arm64",
        "x86_64": f"node-{version}-linux-x64",
    }
    assert found.task_env["NODE_ENV"] == "production"


@pytest.mark.parametrize(
    ("files", "version"),
    [
        ({"package-lock.json": '{"engines": {\n"npm": ">=6",\n"node": "^20.19 || >=22.1"}}'}, "22.2.0"),
        ({"pnpm-lock.yaml": "engines: {node: '>=8'}\nengines: {node: '>=23', npm: '>=6'}"}, "23.1.0"),
        ({"package-lock.json": '[{"engines": {"node": "0.10.x"}}, {"engines": {"node": "any"}}]'}, "20.0.0"),
        ({"pnpm-lock.yaml": "engines: {node: '>=21'}\nengines: {node: '^20 || >=23'}"}, "23.1.0"),
        ({"package-lock.json": '{"engines": {"node": ">=22"}}', ".nvmrc": "20"}, "20.0.0"),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_newer_nodejs_is_used_when_local_version_is_too_old_for_locked_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, files: dict[str, str], version: str
) -> None:
    prefix = write_files(
        tmp_path / "local", {"bin/node": "", "lib/node_modules/npm/package.json": '{"version": "10.0.0"}'}
    )
    local = NodeInstallation(prefix, prefix / "bin/node", (20, 0, 0), "x86_64")
    monkeypatch.setattr(language, "find_local_node", lambda _: local)
    monkeypatch.setattr(language, "_install_tools", lambda *_: ())
    assert f"Node.js {version}" in prepare_node(create_build_request(tmp_path, package() | files, "npm start")).summary


def test_cached_nodejs_download_is_reused_when_mirror_is_unavailable(tmp_path: Path, mirror: Path) -> None:
    request = create_build_request(tmp_path, package(), "npm start")
    first = prepare_node(request)
    shutil.rmtree(mirror)
    assert prepare_node(request).runtimes == first.runtimes
    other = prepare_node(create_build_request(tmp_path, {}, "npm start", architectures=("riscv64",)))
    assert not other.runtimes
    assert "Node.js 26 must be installed on the nodes" in other.warnings[0]


def test_corrupt_nodejs_download_is_rejected(tmp_path: Path, mirror: Path) -> None:
    for archive in mirror.glob("v26.1.0/*.gz"):
        shutil.copy(mirror / "v18.0.0/node-v18.0.0-linux-x64.tar.gz", archive)
    with pytest.raises(FailedPrecondition, match="doesn't match its checksum"):
        prepare_node(create_build_request(tmp_path, package(), "npm start"))
    assert not list((tmp_path / "cache/node").iterdir())


@pytest.mark.parametrize(("wanted", "error"), [("99", "matches no Node.js release"), ("22 or so", "is not a valid")])
@pytest.mark.usefixtures("mirror")
def test_unusable_nodejs_version_is_rejected(tmp_path: Path, wanted: str, error: str) -> None:
    with pytest.raises(InvalidArgument, match=error):
        prepare_node(create_build_request(tmp_path, package(engines={"node": wanted}), "npm start"))


@pytest.mark.usefixtures("mirror")
def test_python_app_gets_nodejs_runtime_only_when_its_start_command_uses_nodejs(tmp_path: Path) -> None:
    files = {"requirements.txt": "", "run.sh": "#!/bin/sh\nnpx render &\ngunicorn app"}
    assert prepare_node(create_build_request(tmp_path, files | package(devDependencies={"a": "1"}), "gunicorn")) is None
    files |= package(scripts={"build": "a", "heroku-postbuild": "b"})
    assets = prepare_node(create_build_request(tmp_path, files, "gunicorn app"))
    assert ([each.line for each in assets.build_commands], assets.runtimes) == (["npm run heroku-postbuild"], {})
    assert prepare_node(create_build_request(tmp_path, files, "./run.sh")).runtimes
    assert prepare_node(create_build_request(tmp_path, files, "./run.sh", DISABLE_NODE="1")) is None


@pytest.mark.usefixtures("mirror")
def test_interrupted_deployment_stops_installation_of_package_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (write_files(tmp_path / "tools", {"npm": "#!/bin/sh\nexit 1\n"}) / "npm").chmod(0o755)
    monkeypatch.setattr(
        "swarmbus.features.applications.builders.node.language.link_executables", lambda *_: tmp_path / "tools"
    )
    request = create_build_request(
        tmp_path, package(packageManager="pnpm@10.1.0", dependencies={"a": "1"}), "npm start"
    )
    request.canceled.set()
    with pytest.raises(FailedPrecondition, match="was interrupted"):
        prepare_node(request)


@pytest.mark.usefixtures("mirror")
def test_uploaded_node_modules_are_not_reinstalled(tmp_path: Path) -> None:
    files = package(scripts={"build": "a"}) | {"node_modules/a/index.js": ""}
    found = prepare_node(create_build_request(tmp_path, files, "npm start"))
    assert (found.install_commands, found.build_commands) == ((), ())
    assert "no packages are installed" in found.warnings[0]
    assert prepare_node(create_build_request(tmp_path, files, "swarmctl static dist")).build_commands


@pytest.mark.parametrize(
    ("files", "wanted", "install"),
    [
        ({}, "npm@", "npm install"),
        ({"package-lock.json": "", "yarn.lock": ""}, "npm@", "npm ci"),
        ({"yarn.lock": "# yarn lockfile v1"}, "yarn@1", "yarn install --frozen-lockfile"),
        ({"yarn.lock": "__metadata:\n  version: 8\n"}, "@yarnpkg/cli-dist@4", "yarn install --immutable"),
        ({"bun.lock": ""}, "bun@1", "bun install"),
        ({"pnpm-lock.yaml": "lockfileVersion: '6.0'"}, "pnpm@8", "pnpm install --prod=false --frozen-lockfile"),
        (
            {"pnpm-lock.yaml": "", "package-lock.json": ""} | package(packageManager="pnpm@10.1.0+sha512.00"),
            "pnpm@10.1.0",
            "pnpm install",
        ),
        ({"pnpm-lock.yaml": "lockfileVersion: '9.0'"} | package(engines={"pnpm": ">=10"}), "pnpm@>=10", "pnpm"),
        ({"pnpm-lock.yaml": "lockfileVersion: '6.0'"} | package(engines={"pnpm": ">=7"}), "pnpm@8", "pnpm"),
        ({"pnpm-lock.yaml": ""} | package(engines={"pnpm": "~9.1"}), "pnpm@~9.1", "pnpm"),
        (package(devEngines={"packageManager": [{"name": "pnpm", "version": "^12"}]}), "pnpm@^12", "pnpm"),
        (
            {"pnpm-lock.yaml": "packageManagerDependencies:\n pnpm:\n  specifier: ^12\n  version: 12.3.0\n"}
            | package(devEngines={"packageManager": {"name": "pnpm", "version": "^12"}}),
            "pnpm@12.3.0",
            "pnpm",
        ),
        (
            {"yarn.lock": "__metadata:\n  version: 8\n"}
            | package(devEngines={"packageManager": {"name": "yarn", "version": "^4"}}),
            "@yarnpkg/cli-dist@4",
            "yarn",
        ),
    ],
)
def test_package_manager_matches_lock_file(tmp_path: Path, files: dict[str, str], wanted: str, install: str) -> None:
    found = choose_package_manager(tmp_path, files, read_node_package(write_files(tmp_path, package() | files)))
    assert f"{found.package}@{found.version}" == wanted
    assert found.install.startswith(install)


def test_native_module_for_other_platform_is_rejected(tmp_path: Path) -> None:
    arm = b"\x7fELF\x02\x01" + bytes(12) + b"\xb7\x00"
    macos = b"\xcf\xfa\xed\xfe"
    for name, content in {"@a/local/x": macos, "both/arm": arm, "both/mac": macos, "fsevents/x": macos}.items():
        (write_files(tmp_path, {f"node_modules/{name}.node": ""}) / f"node_modules/{name}.node").write_bytes(content)
    with pytest.raises(FailedPrecondition, match=r"not for Linux on aarch64: @a/local\n"):
        check_native_modules(select_binaries(tmp_path, walk_files(tmp_path)), "aarch64")


@pytest.mark.skipif(not shutil.which("npm"), reason="needs Node.js and npm")
def test_npm_dev_dependencies_are_available_during_build_and_removed_afterward(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NODEJS_ORG_MIRROR", (tmp_path / "missing").as_uri())
    monkeypatch.setenv("NPM_CONFIG_CACHE", str(tmp_path / "npm"))
    monkeypatch.setenv("NPM_CONFIG_OFFLINE", "true")
    files = package(
        engines={"node": "4.x"},
        scripts={"build": "make-page > page.txt"},
        dependencies={"greeting": "file:greeting"},
        devDependencies={"tool": "file:tool"},
    ) | {
        "greeting/package.json": '{"name": "greeting", "version": "1.0.0"}',
        "greeting/index.js": "module.exports = 'hello'",
        "tool/package.json": '{"name": "tool", "version": "1.0.0", "bin": {"make-page": "run.sh"}}',
        "tool/run.sh": "#!/bin/sh\necho $NODE_ENV $TITLE",
    }
    request = create_build_request(tmp_path, files, "node .", architectures=(platform.machine(),), TITLE="shop")
    toolchain = prepare_node(request)
    assert "requires Node.js 4.x, but" in toolchain.warnings[0]
    built, names = build_app_files(request, [toolchain])
    assert (built / "page.txt").read_text() == "production shop\n"
    assert "node_modules/tool" not in names
    assert subprocess.check_output(("node", "-p", "require('greeting')"), cwd=built) == b"hello\n"
    assert not (request.directory / "node_modules").exists()


FAKE_NPM = """#!/bin/sh
echo "$* in ${PWD#$SWARMBUS_APP_DIR}" >> "$LOG"
case $1 in
ci | install) mkdir -p node_modules/.bin node_modules/@acme/cli && touch node_modules/@acme/cli/run.js
    ln -s ../@acme/cli/run.js node_modules/.bin/acme
    if [ -f generator ]; then touch generated.js; fi ;;
prune) rm -r node_modules ;;
esac
"""


def build_with_fake_npm(request: BuildRequest) -> tuple[list[str], list[str]]:
    """Build an application, and return the npm commands that ran and the files to upload."""
    log = request.cache.with_name("log")
    log.write_text("")
    toolchain = prepare_node(request)
    tools = write_files(request.cache.with_name("tools"), {"npm": FAKE_NPM})
    path = (tools, *map(Path, os.defpath.split(os.pathsep)))
    toolchain = replace(toolchain, build_path=path, host_env={**toolchain.host_env, "LOG": str(log)})
    files = build_app_files(request, [toolchain])[1]
    return [
        line.replace(" --production=false", "").removesuffix(" in ") for line in log.read_text().splitlines()
    ], files


@pytest.mark.parametrize(
    ("scripts", "is_pruned"),
    [
        ({"start:prod": "node ."}, True),
        ({"start:prod": "acme ."}, False),
        ({"start:prod": "npm run serve:all", "preserve:all": "./run.sh"}, False),
        ({"start:prod": "node -r @acme/cli/register ."}, False),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_pruning_follows_scripts_to_their_programs(tmp_path: Path, scripts: dict[str, str], is_pruned: bool) -> None:
    files = package(scripts=scripts | {"lint": "acme"}, devDependencies={"@acme/cli": "1"}) | {"run.sh": "acme migrate"}
    commands, _ = build_with_fake_npm(create_build_request(tmp_path, files, "npm run start:prod"))
    assert ("prune --production" in commands) is is_pruned


@pytest.mark.parametrize(
    ("release", "package_name", "is_pruned"),
    [
        ("npm run migrate", "prisma", False),
        ("acme up", "@acme/cli", False),
        ("knex migrate:latest", "ts-node", False),
        ("knex migrate:latest", "eslint", True),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_pruning_retains_what_the_migration_needs(
    tmp_path: Path, release: str, package_name: str, is_pruned: bool
) -> None:
    files = package(scripts={"migrate": "prisma migrate deploy"}, devDependencies={package_name: "1"})
    commands, _ = build_with_fake_npm(create_build_request(tmp_path, files, "node .", release))
    assert ("prune --production" in commands) is is_pruned


@pytest.mark.parametrize(
    ("start", "created"),
    [
        ("node --env-file=.env .", [".env"]),
        ("env-cmd -- node .", [".env"]),
        ("env-cmd -f ./.env.prod node .", [".env.prod"]),
        ("node --env-file=../.env --env-file-if-exists=.env .", []),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_missing_env_file_of_a_script_is_created_empty(tmp_path: Path, start: str, created: list[str]) -> None:
    request = create_build_request(tmp_path, package(scripts={"start": start}), "npm start")
    assert [each for each in build_with_fake_npm(request)[1] if each.startswith(".env")] == created
    assert os.listdir(request.directory) == ["package.json"]


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        ("gyp ERR! stack Error: not found: make", "build-essential"),
        ("make: g++: No such file or directory", "build-essential"),
        ("ModuleNotFoundError: No module named 'distutils'", "setuptools"),
        ("error: 'CopyablePersistentTraits' is not a member of 'v8'", "NODE_VERSION=20`"),
    ],
)
def test_native_module_that_fails_to_compile_gets_a_remedy(error: str, remedy: str) -> None:
    (found,) = list_native_module_remedies(f"{error}\nnpm error gyp ERR! cwd node_modules/better-sqlite3\n", 22)
    assert found.startswith("better-sqlite3 ")
    assert remedy in found
    assert list_native_module_remedies("npm error code EUSAGE", 22) == []
    assert "compiler's error above" in list_native_module_remedies("gyp ERR! build error", 22)[0]
    assert "NODE_VERSION=20`" in list_native_module_remedies("gyp ERR! configure error", 14)[0]


@pytest.mark.usefixtures("mirror")
def test_failed_installation_shows_the_remedy_for_a_native_module(tmp_path: Path) -> None:
    request = create_build_request(tmp_path, package(), "node .")
    tools = write_files(tmp_path / "tools", {"npm": "#!/bin/sh\necho 'gyp ERR! not found: make'; exit 1"})
    with pytest.raises(FailedPrecondition, match="build-essential"):
        build_app_files(request, [replace(prepare_node(request), build_path=(tools,))])


@pytest.mark.usefixtures("mirror")
def test_packages_are_installed_again_only_when_their_inputs_change(tmp_path: Path) -> None:
    def build(files: dict[str, str]) -> list[str]:
        commands, uploaded = build_with_fake_npm(create_build_request(tmp_path, files, "node ."))
        assert "node_modules/.bin/acme" in uploaded
        return commands

    assert build(
        package(scripts={"postinstall": "patch-package && npx prisma generate"})
        | {"package-lock.json": "", "page.html": "1"}
    ) == ["ci"]
    assert build({"page.html": "2"}) == ["run postinstall"]
    assert build({"package-lock.json": "2"}) == ["ci"]
    assert build({"prisma/schema.prisma": ""}) == ["ci"]


@pytest.mark.parametrize(
    "files",
    [
        package(scripts={"postinstall": "node edit-packages.js"}),
        package(scripts={"prepare": "husky && ./edit-packages"}),
        package(scripts={"postprepare": "./edit-packages"}),
        package(overrides={"a": "file:a"}) | {"package-lock.json": '{"resolved": "file:a"}'},
        package() | {"generator": ""},
    ],
)
@pytest.mark.usefixtures("mirror")
def test_packages_are_not_reused_when_installation_reads_or_writes_other_files(
    tmp_path: Path, files: dict[str, str]
) -> None:
    build_with_fake_npm(create_build_request(tmp_path, {"package-lock.json": ""} | files, "node ."))
    assert build_with_fake_npm(create_build_request(tmp_path, {"page.html": ""}, "node ."))[0] == ["ci"]


@pytest.mark.usefixtures("mirror")
def test_packages_are_installed_again_when_npm_settings_of_deployer_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(settings: str) -> list[str]:
        monkeypatch.setenv("HOME", str(write_files(tmp_path / "home", {".npmrc": settings})))
        return build_with_fake_npm(create_build_request(tmp_path, package() | {"package-lock.json": ""}, "node ."))[0]

    assert [build("ignore-scripts=true"), build("//a/:_authToken=1"), build("//a/:_authToken=2")] == [
        ["ci"],
        ["ci"],
        [],
    ]
    monkeypatch.setenv("NPM_CONFIG_OMIT", "optional")
    assert build("") == ["ci"]


@pytest.mark.parametrize("others", [(), ("prisma migrate deploy",)])
@pytest.mark.usefixtures("mirror")
def test_standalone_nextjs_server_gets_its_assets(tmp_path: Path, others: tuple[str, ...]) -> None:
    files = package() | dict.fromkeys((".next/standalone/.next/BUILD_ID", ".next/static/a.css", "public/a.png"), "")
    request = create_build_request(tmp_path, files, "node .next/standalone/server.js", *others)
    assert {".next/standalone/.next/static/a.css", ".next/standalone/public/a.png"} <= {
        *build_with_fake_npm(request)[1]
    }


@pytest.mark.usefixtures("mirror")
def test_packages_are_not_uploaded_with_standalone_server(tmp_path: Path) -> None:
    files = package(scripts={"start": "node .output/server/index.mjs"})
    assert build_with_fake_npm(create_build_request(tmp_path, files, "npm start"))[1] == ["package.json"]
    assert "node_modules/.bin/acme" in build_with_fake_npm(create_build_request(tmp_path, {}, "npm start", "acme"))[1]
    detected = "HOST=${LISTEN_HOST:-0.0.0.0} node .output/server/index.mjs"
    assert build_with_fake_npm(create_build_request(tmp_path, {}, detected))[1] == ["package.json"]


@pytest.mark.usefixtures("mirror")
def test_workspace_member_is_built_after_members_that_it_depends_on(tmp_path: Path) -> None:
    files = package(workspaces=["*"], scripts={"build": "turbo"}) | {
        f"{name}/package.json": json.dumps({"name": name, "scripts": {"build": "a"}, "dependencies": needs})
        for name, needs in {"api": {"ui": "*"}, "docs": {}, "ui": {}}.items()
    }
    commands, _ = build_with_fake_npm(create_build_request(tmp_path, files, "cd api && npm start"))
    assert commands == ["install", "run build in /ui", "run build in /api", "prune --production"]


@pytest.mark.usefixtures("mirror")
def test_front_end_next_to_python_server_is_built_without_uploading_its_packages(tmp_path: Path) -> None:
    files = {"requirements.txt": "", "frontend/package.json": '{"scripts": {"build": "vite build"}}'}
    commands, uploaded = build_with_fake_npm(create_build_request(tmp_path, files, "gunicorn app"))
    assert (commands, uploaded) == (["install in /frontend", "run build in /frontend"], sorted(files))


BUILT = '{"scripts": {"build": "webpack"}}'


def list_unbuilt(request: BuildRequest) -> list[str]:
    return list(warn_about_unbuilt_packages(request, list(filter(None, [prepare_node(request)]))))


@pytest.mark.usefixtures("mirror")
@pytest.mark.parametrize(
    ("files", "start", "named", "expected"),
    [
        (
            {"package.json": BUILT, "app/package.json": BUILT},
            "node app.js",
            "app/package.json",
            ["install", "install --include=dev in /app", "run build in /app", "run build"],
        ),
        (
            {"requirements.txt": "", "theme/src/package.json": BUILT},
            "gunicorn app",
            "theme/src/package.json",
            ["install in /theme/src", "run build in /theme/src"],
        ),
        (
            {"requirements.txt": "", "app/package.json": BUILT, "ui/package.json": BUILT},
            "gunicorn app",
            "app/package.json",
            ["install in /ui", "install --include=dev in /app", "run build in /app", "run build in /ui"],
        ),
        (
            {"requirements.txt": "", **package(scripts={"build:css": "tailwindcss"})},
            "gunicorn app",
            "package.json",
            ["install", "run build:css"],
        ),
    ],
)
def test_unbuilt_package_is_named_with_line_that_builds_it(
    tmp_path: Path, files: dict[str, str], start: str, named: str, expected: list[str]
) -> None:
    request = create_build_request(tmp_path, files, start)
    (warning,) = list_unbuilt(request)
    assert f" in {named} " in warning
    fixed = replace(request, command=warning.split("`")[1].removeprefix("build: "))
    commands, uploaded = build_with_fake_npm(fixed)
    assert (commands, list_unbuilt(fixed)) == (expected, [])
    assert not [each for each in uploaded if "/node_modules/" in each]


@pytest.mark.usefixtures("mirror")
@pytest.mark.parametrize(
    "files",
    [
        package(scripts={"build": "npm run build --prefix app"}) | {"app/package.json": BUILT},
        package(scripts={"postinstall": "cd app && npm i && npm run build"}) | {"app/package.json": BUILT},
        package(workspaces=["app"]) | {"app/package.json": BUILT},
        package(scripts={"build:docs": "typedoc"}) | {"static/chart/package.json": BUILT, "app/package.json": "{{"},
        {"requirements.txt": "", "package.json": BUILT, "docs/package.json": BUILT},
    ],
)
def test_built_or_unrelated_package_is_not_named(tmp_path: Path, files: dict[str, str]) -> None:
    assert list_unbuilt(create_build_request(tmp_path, files, "node app.js")) == []


def test_image_build_reports_unbuilt_package(tmp_path: Path) -> None:
    image, result = build_app_image(create_build_request(tmp_path, {"app/package.json": BUILT}, "./server"), ())
    with image:
        assert "app/package.json" in result.advice[0]


@pytest.mark.usefixtures("mirror")
def test_build_gets_variables_that_registry_settings_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(write_files(tmp_path / "home", {".npmrc": "//a/:_authToken=${TOKEN}"})))
    monkeypatch.setenv("TOKEN", "made-up")
    monkeypatch.setenv("OTHER_TOKEN", "made-up")
    found = prepare_node(create_build_request(tmp_path, package(), "npm start"))
    assert [name for name, value in found.host_env.items() if value == "made-up"] == ["TOKEN"]


def test_pnpm_does_not_reinstall_packages_in_task(tmp_path: Path) -> None:
    found = choose_package_manager(
        tmp_path, (), read_node_package(write_files(tmp_path, package(packageManager="pnpm@11")))
    )
    assert found.env["pnpm_config_verify_deps_before_run"] == "false"


@pytest.mark.usefixtures("mirror")
def test_variable_replaces_unusable_nodejs_version(tmp_path: Path) -> None:
    request = create_build_request(tmp_path, package(engines={"node": "7.x"}), "npm start")
    with pytest.raises(InvalidArgument) as raised:
        prepare_node(request)
    assert "swarmctl env set APP NODE_VERSION=26`" in raised.value.problems[0].hint
    assert "26.1.0" in prepare_node(replace(request, env={"NODE_VERSION": "26"})).summary


@pytest.mark.usefixtures("mirror")
def test_variable_installs_from_outdated_lock_file(tmp_path: Path) -> None:
    (remedy,) = list_resolution_remedies("npm error ... package-lock.json or npm-shrinkwrap.json are in sync.")
    assert "DISABLE_FROZEN_LOCKFILE=1" in remedy
    assert "LEGACY_PEER_DEPS=true" in list_resolution_remedies("npm error code ERESOLVE")[0]
    files = package() | {"package-lock.json": "{}"}
    found = prepare_node(create_build_request(tmp_path, files, "npm start", DISABLE_FROZEN_LOCKFILE="1"))
    assert found.install_commands[0].line == "npm install --production=false"


@pytest.mark.parametrize(
    ("host", "release", "expected"),
    [
        (f"{PLACEHOLDER}.invalid", "prisma migrate deploy", "prisma generate && next build"),
        (f"{PLACEHOLDER}.invalid", "true", "npm run build"),
        ("db.example.com", "prisma migrate deploy", "npm run build"),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_build_omits_only_unreachable_migration_that_a_process_runs(
    tmp_path: Path, host: str, release: str, expected: str
) -> None:
    files = package(scripts={"build": "prisma generate && prisma migrate deploy && next build"})
    request = create_build_request(tmp_path, files, "npm start", release, DATABASE_URL=f"postgres://{host}/app")
    assert [each.line for each in prepare_node(request).build_commands] == [expected]


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
@pytest.mark.parametrize(
    "arguments", ["3000, '127.0.0.1'", "process.env.PORT, 'localhost'", "{port: '3000', host: '127.0.0.1'}"]
)
@pytest.mark.parametrize("widens", ["1", ""])
def test_server_with_fixed_port_listens_on_assigned_port(tmp_path: Path, arguments: str, widens: str) -> None:
    request = create_build_request(tmp_path, package(), "npm start", FIXED_PORT="3000", LISTEN_ON_ALL_ADDRESSES=widens)
    toolchain = with_port_redirection(request, Toolchain(summary=""))
    subprocess.run(("sh", "-c", toolchain.finish_commands[-1].line), cwd=request.directory, check=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    code = f"const s = require('http').createServer().listen({arguments}, () => s.close(console.log(s.address().address + s.address().port)))"
    env = {**os.environ, **toolchain.task_env, "PORT": port}
    printed = subprocess.check_output(("node", "-e", code), cwd=request.directory, env=env, text=True).strip()
    assert printed in ({f"0.0.0.0{port}"} if widens else {f"127.0.0.1{port}", f"::1{port}"})


@pytest.mark.parametrize(
    ("step", "release", "is_omitted"),
    [
        ("tsup src/index.ts src/migrate.ts", "node dist/migrate.js", False),
        ("shx cp -r src/migrations dist", "knex migrate:latest", False),
        ("node scripts/migrations.js", "knex migrate:latest", False),
        ("npm run build:migrations", "knex migrate:latest", False),
        ("npm run tables", "knex migrate:latest", True),
        ("tsx db/migrate", "tsx db/migrate", True),
    ],
)
@pytest.mark.usefixtures("mirror")
def test_build_retains_steps_that_only_mention_migrations(
    tmp_path: Path, step: str, release: str, is_omitted: bool
) -> None:
    files = package(scripts={"build": f"tsc && {step}", "tables": "knex migrate:latest"})
    url = f"postgres://{PLACEHOLDER}.invalid/app"
    found = prepare_node(create_build_request(tmp_path, files, "npm start", release, DATABASE_URL=url))
    assert [each.line for each in found.build_commands] == ["tsc" if is_omitted else "npm run build"]


@pytest.mark.parametrize("version", ["not a version", "7.x"])
@pytest.mark.usefixtures("mirror")
def test_unusable_version_variable_is_ignored_with_warning(tmp_path: Path, version: str) -> None:
    request = create_build_request(tmp_path, package(engines={"node": "22"}), "npm start", NODE_VERSION=version)
    found = prepare_node(request)
    assert "22.2.0" in found.summary
    assert found.warnings[0].startswith("NODE_VERSION is ignored")


@pytest.mark.usefixtures("mirror")
def test_only_related_variable_repeats_installation(tmp_path: Path) -> None:
    lock = json.dumps({"packages": {"node_modules/sharp": {"hasInstallScript": True}, "node_modules/stripe": {}}})
    files = package() | {"package-lock.json": lock, ".npmrc": "omit=${LEFT_OUT}"}

    def build(*names: str) -> list[str]:
        return build_with_fake_npm(create_build_request(tmp_path, files, "node .", **dict.fromkeys(names, "1")))[0]

    assert build() == ["ci"]
    assert build("GREETING", "STRIPE_KEY", "NEXT_PUBLIC_URL") == []
    for name in ("npm_config_omit", "CXXFLAGS", "PUPPETEER_SKIP_DOWNLOAD", "SHARP_FORCE_GLOBAL_LIBVIPS", "LEFT_OUT"):
        assert build(name) == ["ci"], name
    assert build_with_fake_npm(replace(create_build_request(tmp_path, files, "node ."), no_cache=True))[0] == ["ci"]


@pytest.mark.usefixtures("mirror")
def test_nodejs_keeps_version_of_release_if_declaration_allows(tmp_path: Path) -> None:
    request = create_build_request(tmp_path, package(engines={"node": "22"}), "node .")
    (key,) = prepare_node(request).pins
    for pinned, expected in {"22.1.0": "22.1.0", "18.0.0": "22.2.0", "22.9.9": "22.2.0", "../x": "22.2.0"}.items():
        assert prepare_node(replace(request, pins={key: f"node={pinned}"})).pins == {key: f"node={expected}"}
    request = replace(request, pins={key: "node=22.1.0"})
    assert prepare_node(replace(request, updates_runtimes=True)).version == "Node.js 22.2.0"
    write_files(request.directory, package(engines={"node": ">=22"}))
    assert prepare_node(request).version == "Node.js 26.1.0"


@pytest.mark.parametrize("lock", ["chromedriver@^120:", '{"dependencies": {"chromedriver": {}}}'])
def test_variable_of_any_package_repeats_installation_when_lock_omits_scripts(lock: str) -> None:
    env = {"CHROMEDRIVER_VERSION": "121", "GREETING": "hi"}
    assert select_install_variables(env, lock, "") == ("CHROMEDRIVER_VERSION",)
