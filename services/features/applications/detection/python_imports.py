"""Infers the packages that a Python application needs but doesn't list, from its imports and its errors."""

from __future__ import annotations

import ast
import re
import sys
from pathlib import Path
from typing import Final

from swarmbus.features.applications.detection.needs.source_text import read_source_text
from swarmbus.features.applications.detection.python import parse_module
from swarmbus.features.applications.detection.source_tree import find_source_files

_SAME_NAMES: Final = (
    "aiofiles", "aiohttp", "aiosqlite", "alembic", "asyncpg", "bcrypt", "bleach", "boto3", "celery", "channels",
    "cloudinary", "crispy_bootstrap4", "crispy_bootstrap5", "cryptography", "daphne", "dj_database_url", "django",
    "django_extensions", "drf_spectacular", "drf_yasg", "email_validator", "eventlet", "faker", "fastapi", "flask",
    "flask_admin", "flask_babel", "flask_bcrypt", "flask_caching", "flask_cors", "flask_jwt_extended",
    "flask_limiter", "flask_login", "flask_mail", "flask_marshmallow", "flask_migrate", "flask_moment",
    "flask_pymongo", "flask_restful", "flask_restx", "flask_session", "flask_socketio", "flask_sqlalchemy",
    "flask_wtf", "gevent", "gradio", "httpx", "itsdangerous", "jinja2", "joblib", "lxml", "markdown", "markupsafe",
    "marshmallow", "matplotlib", "mkdocs", "numpy", "openai", "openpyxl", "pandas", "passlib", "plotly", "pydantic",
    "pydantic_settings", "pymongo", "pymysql", "pytz", "qrcode", "redis", "reportlab", "requests", "scipy", "six",
    "sqlalchemy", "sqlmodel", "starlette", "streamlit", "stripe", "uvicorn", "werkzeug", "whitenoise", "wtforms",
)  # fmt: skip  # several items per line
_DJANGO_NAMES: Final = (
    "allauth", "bootstrap4", "bootstrap5", "ckeditor", "crispy_forms", "debug_toolbar", "environ", "import_export",
    "mptt", "storages", "taggit", "tinymce", "widget_tweaks",
)  # fmt: skip  # several items per line
_PACKAGES: Final = {
    **{each: each.replace("_", "-") for each in _SAME_NAMES},
    **{each: f"django-{each.replace('_', '-')}" for each in _DJANGO_NAMES},
    "MySQLdb": "mysqlclient",
    "PIL": "pillow",
    "bs4": "beautifulsoup4",
    "corsheaders": "django-cors-headers",
    "cv2": "opencv-python-headless",
    "dateutil": "python-dateutil",
    "decouple": "python-decouple",
    "django_countries": "django-countries",
    "django_filters": "django-filter",
    "dotenv": "python-dotenv",
    "jose": "python-jose",
    "jwt": "pyjwt",
    "pkg_resources": "setuptools<81",
    "psycopg": "psycopg[binary]",
    "psycopg2": "psycopg2-binary",
    "python_multipart": "python-multipart",
    "rest_framework": "djangorestframework",
    "rest_framework_simplejwt": "djangorestframework-simplejwt",
    "setuptools": "setuptools",
    "sklearn": "scikit-learn",
    "yaml": "pyyaml",
}
"""The package of each module. Other names are never guessed, because anyone can publish a package under them."""
KNOWN_PACKAGES: Final = frozenset(_PACKAGES.values())
_IMPLIED_MODULES: Final = {
    "EmailStr": "email_validator",
    "ImageField": "PIL",
    "Jinja2Templates": "jinja2",
    "OAuth2PasswordRequestForm": "python_multipart",
    "UploadFile": "python_multipart",
}
"""The optional module that a framework imports for each of these classes."""
_MISSING_MODULE: Final = re.compile(r"No module named '(\w+)'")
_REPORTED_MODULES: Final = {
    "Error loading psycopg2": "psycopg2",
    "Pillow is not installed": "PIL",
    'requires "python-multipart"': "python_multipart",
    "jinja2 must be installed": "jinja2",
    "email-validator is not installed": "email_validator",
    "Install 'email_validator'": "email_validator",
}
"""The messages with which frameworks report a missing module."""


def list_imported_packages(directory: Path) -> tuple[list[str], list[str]]:
    """Return the packages that an application certainly imports, and the modules whose packages are unknown."""
    files = find_source_files(directory, ".py")
    modules: set[str] = set()
    for node in (x for file in files for x in ast.walk(parse_module(read_source_text(directory / file)))):
        if isinstance(node, ast.Import):
            modules.update(each.name.partition(".")[0] for each in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            modules.add(node.module.partition(".")[0])
        elif isinstance(node, ast.Assign | ast.AugAssign):
            modules.update(_list_django_modules(node))
        elif implied := _IMPLIED_MODULES.get(getattr(node, "attr", "") or getattr(node, "id", "")):
            modules.add(implied)
    modules -= {part for file in files for part in file.with_suffix("").parts} | sys.stdlib_module_names
    return sorted(_PACKAGES[each] for each in modules & _PACKAGES.keys()), sorted(modules - _PACKAGES.keys())


def _list_django_modules(node: ast.Assign | ast.AugAssign) -> list[str]:
    """Return the modules that a setting such as ``INSTALLED_APPS`` names."""
    target = node.targets[0] if isinstance(node, ast.Assign) else node.target
    if not getattr(target, "id", "").endswith(("_APPS", "MIDDLEWARE")):
        return []
    values = (each.value for each in ast.walk(node.value) if isinstance(each, ast.Constant))
    return [name for each in values if isinstance(each, str) and (name := each.partition(".")[0]).isidentifier()]


def find_missing_package(output: str) -> str:
    """Return the well-known package whose absence an error reports, or an empty string."""
    reported = [module for text, module in _REPORTED_MODULES.items() if text in output]
    modules = reported or _MISSING_MODULE.findall(output)
    return _PACKAGES.get(modules[-1], "") if modules else ""
