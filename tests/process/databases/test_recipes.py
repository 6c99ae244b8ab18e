"""Follows the commands that ``swarmctl db recipe`` prints, with the real servers from ``make test-deps``."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.nodes.database_cluster import MARKS, database_cluster
from tests.support.nodes.swarm import SWARMCTL

pytestmark = MARKS
MONGODB = Path(sys.prefix, "mongodb", "bin")
MARIADB = 'mariadb --no-defaults -h 127.0.0.1 -u app "-p$password" app -Ne'
MONGOSH = 'mongosh --quiet "mongodb://app:$password@127.0.0.1:27017/app" --eval'
STATEMENTS = {
    "mysql": (f"{MARIADB} 'create table notes select 4711 as id'", f"{MARIADB} 'select id from notes'"),
    "mongodb": (f"{MONGOSH} 'db.notes.insertOne({{id: 4711}})'", f"{MONGOSH} 'db.notes.findOne().id'"),
}


@pytest.mark.parametrize(("kind", "program"), [("mysql", "mariadbd"), ("mongodb", "mongosh")])
def test_recipe_starts_server_with_password_and_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, program: str
) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:/usr/sbin:{MONGODB.resolve()}")
    if shutil.which(program) is None:
        pytest.skip(f"run `make test-deps` for {program}")
    with database_cluster(tmp_path) as cluster:
        commands = re.findall(r"(?m)^#     (?!apt)(.*)", cluster.swarmctl("db", "recipe", kind, "shop").stdout)
        write, read = STATEMENTS[kind]
        swarmctl = shlex.join((*SWARMCTL, "-s", cluster.get_socket()))
        script = (
            f'swarmctl() {{ {swarmctl} "$@" | sed "s/user: mongodb/user: nobody/"; }}',  # Only the package has that user.
            *commands[:-1],
            write,
            commands[-1].replace("NODE:/srv", f"n1:{tmp_path}"),
            f"until {read} | grep -x 4711; do sleep 0.5; done",
            f"if password=wrong; {read} || mariadb --no-defaults -h 127.0.0.1 -u root -e status; then exit 1; fi",
        )
        cluster.run(("bash", "-eo", "pipefail", "-c", "\n".join(script)))
        assert f'"{kind}://app:' in cluster.swarmctl("env", "ls", "--json", "shop").stdout
