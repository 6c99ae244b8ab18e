"""Finds the well-known Python package that an error reports as missing."""

from __future__ import annotations

import re
from typing import Final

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


def find_missing_package(output: str) -> str:
    """Return the well-known package whose absence an error reports, or an empty string."""
    reported = [module for text, module in _REPORTED_MODULES.items() if text in output]
    modules = reported or _MISSING_MODULE.findall(output)
    return _PACKAGES.get(modules[-1], "") if modules else ""
