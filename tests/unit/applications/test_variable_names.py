"""Tests what is inferred from the names of variables, and from the example files that list them."""

from __future__ import annotations

from pathlib import Path

import pytest

from swarmbus.features.applications.detection.needs.example_variables import list_example_variables
from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.variable_names import (
    find_host_template,
    is_generated_secret,
    map_database_variables,
)
from swarmbus.releases.core.database_needs import DatabaseKind


def test_generated_secret_is_never_a_credential_of_a_third_party() -> None:
    own = "SECRET SESSION_SECRET JWT_SECRET SECRET_KEY DJANGO_SECRET_KEY NEXTAUTH_SECRET AUTH_SECRET SHOP_COOKIE_SECRET"
    other = (
        "GITHUB_CLIENT_SECRET CLIENT_SECRET STRIPE_SECRET_KEY SECRET_ACCESS_KEY AUTH_GITHUB_SECRET SUPABASE_JWT_SECRET "
        "API_KEY ADMIN_PASSWORD WEBHOOK_SECRET SECRET_KEY_FILE JWT_PRIVATE_KEY ACCESS_TOKEN SALT"
    )
    assert list(filter(is_generated_secret, f"{own} {other}".split())) == own.split()


def test_host_template_is_only_for_the_address_of_the_site() -> None:
    urls = ["BASE_URL", "APP_URL", "ORIGIN", "NEXTAUTH_URL", "NEXT_PUBLIC_SITE_URL"]
    assert set(map(find_host_template, urls)) == {"{url}"}
    assert set(map(find_host_template, ["DOMAIN", "DEFAULT_DOMAIN", "DJANGO_ALLOWED_HOSTS"])) == {"{host}"}
    assert not any(map(find_host_template, ["HOST", "API_URL", "OPENAI_BASE_URL", "AUTH0_DOMAIN", "COOKIE_DOMAIN"]))


def test_database_variables_are_mapped_by_kind() -> None:
    postgres = {
        "DB_HOST": "{host}",
        "POSTGRES_USER": "{user}",
        "PGPASSWORD": "{password}",
        "DBNAME": "{name}",
        "POSTGRES_DB": "{name}",
        "SHOP_DB_PORT": "{port}",
        "SQLALCHEMY_DATABASE_URI": "{url}",
    }
    names = [*postgres, "REDIS_URL", "REDIS_DB", "MONGO_DB_URI", "TEST_DATABASE_URL", "TURSO_DATABASE_URL", "DB_SSL"]
    assert map_database_variables(DatabaseKind.POSTGRES, names) == postgres
    assert map_database_variables(DatabaseKind.REDIS, names) == {"REDIS_URL": "{url}"}
    assert map_database_variables(DatabaseKind.MONGODB, names)["MONGO_DB_URI"] == "{url}"


@pytest.mark.parametrize(
    "path", [".env.example", ".example.env", "env.sample", "TEMPLATE.env", ".env/local.sample", "docker/.env.dist"]
)
def test_example_file_supplies_names_without_values(tmp_path: Path, path: str) -> None:
    (tmp_path / path).parent.mkdir(exist_ok=True)
    (tmp_path / path).write_text('PORT=1\n# OLD=1\nexport JWT_SECRET=dev\nPEM="a\nQUJD=\n"\n')
    (tmp_path / ".env.local").write_text("PRIVATE=1\n")
    assert list_example_variables(tmp_path) == (
        VariableNeed("JWT_SECRET", VariableRole.SECRET, path, is_required=False),
        VariableNeed("PEM", VariableRole.OTHER, path, is_required=False),
    )
