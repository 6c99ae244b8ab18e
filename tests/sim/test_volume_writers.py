"""One service writes to a database's files, and no rollback switches its data. Runs ``swarmctl`` in the simulator."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
from collections.abc import Awaitable, Callable

import pytest
import yaml

from swarmbus.kit.model.storage.local_volumes import PIN_LABEL, SLOT_SUFFIX
from tests.reference.simulated import SimulatedCluster, run_scenario

DATA = "/var/lib/postgresql/data"
DB = {"image": "postgres:17", "volumes": [f"data:{DATA}"]}
WIKI = {"image": "wiki:1", "volumes": ["data:/data"], "ports": [{"published": 8080, "target": 80}]}
WORKER = {"image": "app:1", "command": ["work"], "environment": {}}


class User:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster

    async def run(self, command: str, *, fails: bool = False) -> str:
        outcome = await self.cluster.swarmctl(*shlex.split(command))
        self.cluster.note(f"$ swarmctl {command}\n{outcome.stderr}{outcome.stdout}")
        assert bool(outcome.code) == fails, outcome
        assert not self.cluster.second_writers
        return outcome.stderr + outcome.stdout

    async def deploy(self, flags: str = "", *, fails: bool = False, file: str = "stack.yaml", **services: dict) -> str:
        volumes = dict.fromkeys(("data", "new", "uploads"))
        content = {"services": services, "volumes": volumes, "networks": {"default": {"driver": "bridge"}}}
        (path := self.cluster.directory / file).write_text(yaml.safe_dump(content))
        return await self.run(f"stack deploy --stable 6s --check-path none {flags} -c {path} s", fails=fails)

    async def get(self, service: str) -> dict:
        found = json.loads((await self.cluster.swarmctl("service", "inspect", "--json", service)).stdout)
        return (found[0] if isinstance(found, list) else found)["spec"]["task"]["container"]

    async def list_sources(self, service: str) -> list[str]:
        return [each["source"] for each in (await self.get(service))["mounts"]]


def check(scenario: Callable[[User], Awaitable[None]]) -> None:
    failure, transcript = run_scenario(lambda cluster: scenario(User(cluster)))
    if failure is not None:
        raise AssertionError(transcript) from failure


def create(name: str, source: str = "data", kind: str = "volume", more: str = "") -> str:
    return f"service create --name {name} {more} --mount type={kind},source={source},target={DATA} postgres:17"


# -- one writer


@pytest.mark.parametrize(("source", "kind"), [("data", "volume"), ("/srv/data", "bind")])
def test_second_database_service_is_rejected_until_first_one_stops(source: str, kind: str) -> None:
    async def scenario(user: User) -> None:
        node = "--constraint node.hostname==w1"
        await user.run(create("db", source, kind, node))
        assert "`swarmctl service rm db`" in await user.run(create("postgres", source, kind), fails=True)
        await user.run("service scale -d db=0")
        await user.run(create("postgres", source, kind, node))
        assert "would both run PostgreSQL" in await user.run("service scale db=1", fails=True)
        assert "would both run PostgreSQL" in await user.run("service rollback db", fails=True)

    check(scenario)


def test_slot_suffix_does_not_allow_second_writer() -> None:
    async def scenario(user: User) -> None:
        mount = shlex.quote(f"type=volume,target={DATA},source=data{SLOT_SUFFIX}")
        members = f"service create -d --name db --mount {mount}"
        for mode in ("--replicas 4", "--mode global"):
            assert "at most 3 replicas" in await user.run(f"{members} {mode} postgres:17", fails=True)
        await user.run(f"{members} --replicas 3 postgres:17")
        assert "at most 3 replicas" in await user.run("service scale db=4", fails=True)
        assert "switches from" not in await user.run("service update -d --env-add A=1 db")
        for volume in ("data", "data-2", "data-3"):
            assert "would both run PostgreSQL" in await user.run(create("other", volume), fails=True)

    check(scenario)


def test_concurrent_requests_create_only_one_database_service() -> None:
    async def scenario(user: User) -> None:
        commands = (shlex.split(create(name, more="-d")) for name in "abc")
        outcomes = await asyncio.gather(*(user.cluster.swarmctl(*each) for each in commands))
        assert sorted(each.code for each in outcomes) == [0, 1, 1]

    check(scenario)


def test_databases_on_separate_hosts_can_use_same_path() -> None:
    async def scenario(user: User) -> None:
        for node in ("w1", "w2"):
            await user.run(create(f"db-{node}", "/srv/data", "bind", f"--constraint node.hostname=={node}"))
        assert await user.run("why") == "no issues\n"
        await user.run("service update --constraint-rm node.hostname==w2 db-w2", fails=True)

    check(scenario)


def test_node_label_that_lets_two_databases_meet_is_issue() -> None:
    async def scenario(user: User) -> None:
        for name, node in (("db", "w1"), ("postgres", "w2")):
            await user.run(f"node update --label-add {name}=yes {node}")
            await user.run(create(name, "/srv/data", "bind", f"--constraint node.labels.{name}==yes"))
        await user.run("node update --label-add postgres=yes w1")
        assert "service db and postgres both run PostgreSQL" in await user.run("why")

    check(scenario)


def test_database_gets_no_second_server_from_scaling_or_start_first_update() -> None:
    async def scenario(user: User) -> None:
        assert "acts as stop-first" in await user.run(create("db", more="--update-order start-first"))
        await user.run("service update --force db")
        assert "the replicas of db would each run PostgreSQL" in await user.run("service scale db=2", fails=True)
        await user.run(
            create("bound", "/srv/data", "bind", "--update-order start-first --constraint node.hostname==w1")
        )
        await user.run("service update --force bound")

    check(scenario)


@pytest.mark.parametrize("volume", ["data:/data", "/srv/wiki:/data"])
def test_renamed_service_starts_after_previous_writer_has_drained(volume: str) -> None:
    async def scenario(user: User) -> None:
        deploy = {"placement": {"constraints": ["node.hostname==w1"]}}
        wiki = WIKI | {"volumes": [volume], "deploy": deploy}
        await user.deploy(wiki=wiki)
        user.cluster.world.nodes["w2"].halt("gateway")  # The old task runs until the drain times out.
        await user.deploy("--prune", docs=wiki)

    check(scenario)


@pytest.mark.parametrize("change", [{}, {"image": "wiki-fork:2", "command": ["serve"]}])
def test_rename_without_prune_is_rejected_for_any_program(change: dict) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(wiki=WIKI | {"ports": []})
        output = await user.deploy(docs=WIKI | change | {"ports": []}, fails=True)
        assert "s_wiki is not in the file" in output
        assert "--prune" in output
        assert "s_docs" not in await user.run("service ls")

    check(scenario)


def test_second_writer_from_another_file_is_rejected() -> None:
    async def scenario(user: User) -> None:
        wiki = WIKI | {"ports": []}
        await user.deploy(wiki=wiki)
        docs = wiki | {"image": "docs:2", "command": ["serve"]}
        assert "s_wiki is not in the file" in await user.deploy(file="new.yaml", docs=docs, fails=True)
        assert "s_docs" not in await user.run("service ls")

    check(scenario)


def test_volume_moves_between_two_services_that_stay() -> None:
    async def scenario(user: User) -> None:
        other = DB | {"volumes": [f"new:{DATA}"]}
        await user.deploy(b=DB)
        await user.deploy(a=DB, b=other)
        assert await user.list_sources("s_a") == ["s_data"]

    check(scenario)


def test_services_share_uploads_on_purpose_also_from_separate_files() -> None:
    async def scenario(user: User) -> None:
        worker, volumes = WORKER | {"volumes": ["uploads:/uploads"]}, {"volumes": ["uploads:/uploads"]}
        mailer = WORKER | volumes | {"command": ["mail", "work"]}
        assert "warning" not in await user.deploy(worker=worker, mailer=mailer)
        await user.deploy(file="extra.yaml", indexer=WORKER | volumes | {"command": ["index", "work"]})
        assert await user.run("why") == "no issues\n"
        command = "service create --name copy --mount source=s_uploads,target=/uploads app:1 work"
        assert "copy and s_worker run the same program on volume s_uploads" in await user.run(command)

    check(scenario)


def test_database_on_shared_storage_never_has_two_tasks() -> None:
    async def scenario(user: User) -> None:
        source = "pg,volume-opt=type=nfs,volume-opt=o=addr=127.0.0.1,volume-opt=device=:/pg"
        assert "the replicas of db" in await user.run(create("db", source, more="--replicas 2"), fails=True)
        await user.run(create("db", source, more="--update-order start-first --constraint node.role==worker"))
        node = "w1" if " w1 " in await user.run("service ps db") else "w2"
        await user.run(f"node update --availability drain {node}")
        for _ in range(300):
            await asyncio.sleep(0.1)  # Virtual time.
            assert len(user.cluster._programs._directories) <= 1

    check(scenario)


def test_database_with_unknown_image_stops_first_and_has_no_canary() -> None:
    async def scenario(user: User) -> None:
        mount = f"--constraint node.hostname==w1 --mount type=bind,source=/srv/db,target={DATA}"
        await user.run(f"service create --name db --update-order start-first {mount} shop:1 work")
        await user.run("service update --timeout 120s --force db")
        canary = "--publish-add 8080:80 --update-canary 50%:10s"
        assert "/srv/db" in await user.run(f"service update -d {canary} db", fails=True)

    check(scenario)


def test_worker_that_shares_uploads_runs_until_its_replacement_works() -> None:
    async def scenario(user: User) -> None:
        worker = WORKER | {"volumes": ["uploads:/uploads"]}
        web = worker | {"command": ["web", "work"]}
        await user.deploy(web=web, worker=worker)
        jobs = worker | {"command": ["serve"], "environment": {"FAULT": "crash"}}
        assert "removing s_worker" not in await user.deploy("--prune", web=web, jobs=jobs, fails=True)
        assert "s_worker" in await user.run("service ls")

    check(scenario)


def test_stored_conflict_is_issue_and_second_server_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(user: User) -> None:
        await user.run(create("db"))
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("swarmbus.dispatcher.core.local_volumes.writers.may_add_writer", lambda _: False)
            await user.run(create("postgres", more="--timeout 20s"), fails=True)
        assert "service db and postgres both run PostgreSQL on volume data" in await user.run("why")
        await user.run("service rm db")
        await user.run("service update --label-add resolved=yes postgres")
        assert await user.run("why") == "no issues\n"

    check(scenario)


def test_deployment_that_switches_data_names_both_volumes() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB)
        output = await user.deploy("--prune", postgres=DB | {"volumes": [f"new:{DATA}"]})
        assert "s_postgres starts on volume s_new, and gets none of the data that s_db has in volume s_data" in output
        assert "s_postgres switches from volume s_new to volume s_data" in await user.deploy(postgres=DB)

    check(scenario)


def test_unpinned_directory_moves_to_any_node_and_its_record_blocks_no_restore() -> None:
    async def scenario(user: User) -> None:
        backup, passphrase = user.cluster.directory / "backup", user.cluster.directory / "passphrase"
        passphrase.write_text("correct horse")
        await user.run(f"backup create --passphrase-file {passphrase} {backup}")
        mount = f"type=bind,bind-create-src,source={user.cluster.directory}/logs,target=/logs"
        await user.run(f"service create --name web --constraint node.hostname==w1 --mount {mount} app:1 work")
        shutil.rmtree(user.cluster.directory / "logs", ignore_errors=True)
        moved = "--constraint-rm node.hostname==w1 --constraint-add node.hostname==w2"
        await user.run(f"service update {moved} --mount-add {mount},volume-pin=no web")
        await user.run("service rm web")
        await user.run(f"backup restore --dry-run --passphrase-file {passphrase} {backup}")
        logs = {"type": "bind", "source": "/srv/logs", "target": "/logs", "bind": {"x-pin": False}}
        await user.deploy(worker=WORKER | {"volumes": [logs]})
        assert (await user.get("s_worker"))["mounts"][0]["labels"] == {PIN_LABEL: "no"}

    check(scenario)


# -- rollbacks


def test_service_rollback_restores_code_and_keeps_data() -> None:
    async def scenario(user: User) -> None:
        await user.run(create("db", more="--env A=1"))
        await user.run(f"service update --env-add A=2 --mount-add source=new,target={DATA} db")
        assert "keeps its current data" in await user.run("service rollback db")
        assert ((await user.get("db"))["env"], await user.list_sources("db")) == (["A=1"], ["new"])

    check(scenario)


def test_service_rollback_of_only_data_needs_consent() -> None:
    async def scenario(user: User) -> None:
        await user.run(create("db"))
        await user.run(f"service update --mount-add source=new,target={DATA} db")
        output = await user.run("service rollback db", fails=True)
        assert "switch from volume new to volume data" in output
        assert await user.list_sources("db") == ["new"]
        assert "will switch from volume new" in await user.run(output.split("`swarmctl ")[1].split("`")[0])
        assert await user.list_sources("db") == ["data"]

    check(scenario)


@pytest.mark.parametrize(("has_health_check", "volume"), [(False, "new"), (False, "data"), (True, "data")])
def test_automatic_rollback_returns_to_old_volume_only_if_no_task_ran(
    has_health_check: bool, volume: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_health_check or volume == "new":  # The task doesn't crash immediately.
        monkeypatch.setattr("swarmbus.kit.model.rollback_data.STARTUP_S", 0.01)

    async def scenario(user: User) -> None:
        health = "--health-cmd pg_isready --health-interval 1s --health-retries 9" if has_health_check else ""
        await user.run(create("db", more=f"--update-failure-action rollback {health}"))
        output = await user.run(
            f"service update --env-add FAULT=crash --mount-add source=new,target={DATA} db", fails=True
        )
        assert ((await user.get("db"))["env"], await user.list_sources("db")) == ([], [volume])
        assert ("a full rollback would switch from volume new" in output) == (volume == "new")

    check(scenario)


def test_automatic_rollback_of_release_keeps_new_volume() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB, worker=WORKER)
        crashing = WORKER | {"command": ["serve"], "environment": {"FAULT": "crash"}}
        moved = DB | {"volumes": [f"new:{DATA}"]}
        output = await user.deploy("--failure-action rollback", db=moved, worker=crashing, fails=True)
        assert "s_db is not rolled back, because it would switch from volume s_new to volume s_data" in output
        assert (await user.list_sources("s_db"), (await user.get("s_worker"))["args"]) == (["s_new"], ["work"])

    check(scenario)


def test_automatic_rollback_of_release_undoes_rename() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB, worker=WORKER)
        crashing = WORKER | {"command": ["serve"], "environment": {"FAULT": "crash"}}
        output = await user.deploy("--prune --failure-action rollback", postgres=DB, worker=crashing, fails=True)
        assert "release 2 of s: rolled back" in output
        assert await user.run("stack services --format {{.Name}} s") == "s_db\ns_worker\n"

    check(scenario)


UPGRADED = {"image": "postgres:18", "volumes": ["new:/var/lib/postgresql"]}


@pytest.mark.parametrize(
    "services",
    [
        {"postgres": UPGRADED},
        {"primary": UPGRADED, "replica": DB | {"volumes": [f"uploads:{DATA}"]}},
        {"postgres": UPGRADED, "db": DB | {"deploy": {"replicas": 0}}},
    ],
)
def test_stack_rollback_to_database_that_may_have_been_replaced_needs_consent(services: dict) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB)
        await user.deploy("--prune", **services)
        output = await user.run("stack rollback --stable 1s s", fails=True)
        assert "has replaced s_db, this would switch from volume s_new" in output
        assert "is not deleted" in await user.run(output.split("`swarmctl ")[1].split("`")[0])
        assert await user.list_sources("s_db") == ["s_data"]

    check(scenario)


def test_stack_rollback_keeps_version_and_data_of_upgraded_database() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB, worker=WORKER)
        await user.deploy(db=UPGRADED, worker=WORKER | {"image": "app:2"})
        assert "s_db keeps its current version and data" in await user.run("stack rollback --stable 1s s")
        assert (await user.get("s_worker"))["image"].startswith("app:1")
        assert "without consent" in await user.run("stack rollback --stable 1s --to 1 s", fails=True)
        assert await user.list_sources("s_db") == ["s_new"]

    check(scenario)


@pytest.mark.parametrize(
    "fault",
    [{"environment": {"FAULT": "crash"}}, {"deploy": {"placement": {"constraints": ["node.labels.disk==ssd"]}}}],
)
def test_stack_rollback_past_failed_upgrade_keeps_last_database_image_that_worked(fault: dict) -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB | {"image": "postgres:16"})
        await user.deploy(db=DB)
        await user.deploy("--timeout 20s", db=DB | {"image": "postgres:18"} | fault, fails=True)
        await user.run("stack rollback --stable 1s --to 1 s")
        assert (await user.get("s_db"))["image"].startswith("postgres:17")

    check(scenario)


def test_stack_rollback_keeps_image_of_database_that_crashes_after_it_has_worked() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(db=DB | {"image": "postgres:16"})
        await user.deploy(db=DB)
        await user.run("cluster update --task-history-limit 2")
        await user.run("service update --detach --env-add FAULT=crash s_db")
        await asyncio.sleep(45)  # The task that worked leaves the history.
        await user.run("stack rollback --stable 1s --to 1 s")
        assert (await user.get("s_db"))["image"].startswith("postgres:17")

    check(scenario)


def test_rollback_of_half_moved_replicas_needs_consent() -> None:
    async def scenario(user: User) -> None:
        await user.run(create("db", "old-{{.Task.Slot}}", more="--replicas 2 --update-delay 1h"))
        change = "--env-add A=1 --mount-add source=new-{{.Task.Slot}},target=" + DATA
        await user.run(f"service update --timeout 60s {change} db", fails=True)
        assert "--restore-volumes" in await user.run("service rollback db", fails=True)

    check(scenario)


def test_rollback_without_tasks_keeps_data_of_current_spec() -> None:
    async def scenario(user: User) -> None:
        await user.run(create("db", more="--env A=1"))
        change = f"--update-monitor 1h --env-add A=2 --mount-add source=new,target={DATA}"
        await user.run(f"service update --timeout 60s {change} db", fails=True)
        await user.run("service pause db")
        await user.cluster.swarmctl("service", "scale", "db=0")
        await asyncio.sleep(60)  # Virtual time.
        await user.run("service rollback db")
        assert await user.list_sources("db") == ["new"]

    check(scenario)


def test_rollback_gives_earlier_code_no_volume_that_operators_cannot_mount() -> None:
    async def scenario(user: User) -> None:
        await user.run("user create --role operator ci")
        await user.run(
            "service create --name root --mount type=bind,src=/srv,dst=/x --mount src=vault,dst=/v app:1 work"
        )
        await user.run("service create --name web app:1 work")
        await user.run("service update --image app:2 --mount-add source=vault,target=/v web")
        assert "--restore-volumes" in await user.run("service rollback web", fails=True)
        await user.run("service rollback --restore-volumes web")
        await user.run("service update --image app:2 --mount-add source=uploads,target=/v web")
        await user.run("service rollback web")
        assert await user.list_sources("web") == ["uploads"]

    check(scenario)
