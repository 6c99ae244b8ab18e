"""Has the source of a module that changes a Django project's settings, so that none of its files need an edit.

Python imports the module at startup, so it applies to servers, management commands, and the build alike. It runs on the
application's interpreter, which can be Python 3.7.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from swarmbus.features.applications.detection.python import (
    HOSTS_VARIABLE,
    KEY_VARIABLE,
    OVERRIDE_VARIABLE,
    WHITENOISE_VARIABLE,
)

_FINDER: Final = """
import os, sys
patches = {}
class Finder:
    def find_spec(self, name, path, target=None):
        if name not in patches:
            return None
        from importlib.machinery import PathFinder
        spec = PathFinder.find_spec(name, path)
        if spec is None:
            return None
        execute = spec.loader.exec_module
        def execute_and_patch(module):
            execute(module)
            patches[name](module)
        spec.loader.exec_module = execute_and_patch
        return spec
sys.meta_path.insert(0, Finder())
"""
_WHITENOISE: Final = """
def patch_handler(module):
    load = module.BaseHandler.load_middleware
    def load_with_whitenoise(*args, **options):
        add_middleware()
        return load(*args, **options)
    module.BaseHandler.load_middleware = load_with_whitenoise
def add_middleware():
    from django.conf import settings
    names = list(settings.MIDDLEWARE or ())
    if settings.STATIC_URL and not any("whitenoise" in each.lower() for each in names):
        index = next((i + 1 for i, each in enumerate(names) if each.endswith(".SecurityMiddleware")), 0)
        settings.MIDDLEWARE = [*names[:index], "whitenoise.middleware.WhiteNoiseMiddleware", *names[index:]]
        if not os.path.isdir(settings.STATIC_ROOT or ""):
            settings.WHITENOISE_USE_FINDERS = True
patches["django.core.handlers.base"] = patch_handler
"""
"""Adds the middleware when a server loads the application."""
_OVERRIDES: Final = f"""
SWITCH, KEY, HOSTS = {OVERRIDE_VARIABLE!r}, {KEY_VARIABLE!r}, {HOSTS_VARIABLE!r}
def read_list(name):
    return os.environ.get(name, "").replace(",", " ").split()
def turn_off_debug(settings):
    settings.DEBUG = False
    settings.ALLOWED_HOSTS = settings.ALLOWED_HOSTS or [".localhost", "127.0.0.1", "[::1]"]
    if any(each.startswith("debug_toolbar") for each in settings.INSTALLED_APPS):
        settings.MIDDLEWARE = [each for each in settings.MIDDLEWARE or () if not each.startswith("debug_toolbar.")]
        settings.DEBUG_TOOLBAR_CONFIG = dict(SHOW_TOOLBAR_CALLBACK=lambda request: False)
        settings.SILENCED_SYSTEM_CHECKS = [*settings.SILENCED_SYSTEM_CHECKS, "debug_toolbar.W001"]
    # The defaults of these two follow DEBUG, and would require files that the build didn't write.
    vars(settings).setdefault("COMPRESS_ENABLED", False)
    if not os.path.isdir(settings.STATIC_ROOT or ""):
        settings.WHITENOISE_USE_FINDERS = True
def replace_key(settings):
    old, new = settings.SECRET_KEY, os.environ.get(KEY, "")
    if not new.strip():
        sys.exit(SWITCH + " lists SECRET_KEY, but the variable " + KEY + " is not set")
    # Other settings can have copies, such as SIGNING_KEY in SIMPLE_JWT.
    for table in (vars(settings), *(each for each in vars(settings).values() if isinstance(each, dict))):
        for name, value in list(table.items()):
            if type(value) is str and value == old and str(name).upper().endswith(("KEY", "SECRET")) and old:
                table[name] = new
    settings.SECRET_KEY = new
def add_hosts(settings):
    import django
    hosts = read_list(HOSTS)
    settings.ALLOWED_HOSTS = [*settings.ALLOWED_HOSTS, *hosts]
    if django.VERSION >= (4,):  # Behind a proxy that ends TLS, a form's origin differs from the request's.
        origins = ["https://" + each for each in hosts if each[0] not in ".*"]
        settings.CSRF_TRUSTED_ORIGINS = [*settings.CSRF_TRUSTED_ORIGINS, *origins]
def replace_database(settings):
    from urllib.parse import parse_qsl, unquote, urlsplit
    url, database = urlsplit(os.environ.get("DATABASE_URL", "")), settings.DATABASES.get("default", dict())
    if url.scheme.startswith("postgres") and database.get("ENGINE") == "django.db.backends.mysql":
        database.update(ENGINE="django.db.backends.postgresql", OPTIONS=())
    if url.scheme.startswith("postgres") and "postg" in database.get("ENGINE", ""):
        parts = dict(NAME=url.path[1:], USER=url.username, PASSWORD=url.password, HOST=url.hostname, PORT=url.port)
        database.update((name, unquote(str(value or ""))) for name, value in parts.items())
        database["OPTIONS"] = dict(database.get("OPTIONS", ()), **dict(parse_qsl(url.query)))
def allow_http(settings):
    settings.SECURE_SSL_REDIRECT = settings.SESSION_COOKIE_SECURE = settings.CSRF_COOKIE_SECURE = False
def fill_empty_key(settings_module):
    from importlib import import_module
    project = import_module(settings_module)
    if vars(project).get("SECRET_KEY") == "":  # Before Django 3.2, such settings can't be loaded.
        project.SECRET_KEY = os.environ.get(KEY, "")
def patch_settings(module):
    overrides = dict(DEBUG=turn_off_debug, SECRET_KEY=replace_key, ALLOWED_HOSTS=add_hosts, DATABASES=replace_database)
    overrides.update(SECURE_SSL_REDIRECT=allow_http)
    load = module.Settings.__init__
    def load_and_override(self, settings_module):
        names = read_list(SWITCH)
        if "SECRET_KEY" in names:
            fill_empty_key(settings_module)
        load(self, settings_module)
        if set(names) - set(overrides):
            sys.exit(SWITCH + " can list only " + ", ".join(overrides))
        for name, override in overrides.items():
            if name in names:
                override(self)
    module.Settings.__init__ = load_and_override
def patch_storage(module):
    find = module.ManifestFilesMixin.stored_name
    def find_or_keep(self, name):
        try:
            return find(self, name)
        except ValueError:  # As in debug mode, a link to a missing file doesn't make its page fail.
            return name
    if "DEBUG" in read_list(SWITCH):
        module.ManifestFilesMixin.stored_name = find_or_keep
patches["django.conf"] = patch_settings
patches["django.contrib.staticfiles.storage"] = patch_storage
"""
"""Overrides the listed settings after the project's module has run."""


def build_django_hook(is_set: Callable[[str], bool]) -> str:
    """Return the module's source, or an empty string if no variable of the application asks for it."""
    parts = {WHITENOISE_VARIABLE: _WHITENOISE, OVERRIDE_VARIABLE: _OVERRIDES}
    source = "".join(text for variable, text in parts.items() if is_set(variable))
    return source and _FINDER + source
