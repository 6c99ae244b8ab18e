"""A deployment or rollback applies the safe choice itself, instead of printing a warning and exiting with code 0."""

from __future__ import annotations

from tests.sim.test_release_verification import User, check, program

DATA = {"volumes": {"data": None}}


def database(version: int, **variables: object) -> dict[str, object]:
    return program({"volumes": ["data:/var/lib/postgresql/data"]}, **variables) | {"image": f"postgres:{version}"}


def test_stack_rollback_keeps_image_of_running_database_without_consent() -> None:
    async def scenario(user: User) -> None:
        await user.deploy(file=DATA, db=database(16), web=program())
        await user.deploy(file=DATA, db=database(17), web=program(V=2))
        output = await user.run("stack rollback shop")
        assert "postgres:17" in await user.run("service ls")
        assert user.list_versions("web") == ["1", "2", "1"]
        assert "swarmctl stack rollback --restore-volumes" in output
        await user.run(output.partition("run `swarmctl ")[2].partition("`")[0])
        assert "postgres:16" in await user.run("service ls")

    check(scenario)
