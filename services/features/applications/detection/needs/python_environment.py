"""Models how Python libraries read environment variables, and records what an evaluation reads."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from swarmbus.features.applications.detection.needs.python_values import (
    NONE,
    TRUE_VALUES,
    UNKNOWN,
    Call,
    Scope,
    Unknown,
    Value,
    call_function,
    is_scalar,
    walk_values,
    wrap,
)

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,99}")
_READER_CLASS: Final = re.compile(
    r"(?:environ|environs|envparse)\.\w*Env|starlette\.config\.Config|decouple\.\w*Config"
)
_READER_OBJECT: Final = re.compile(r"(?:decouple\.config|environs\.env|envparse\.env)(?:\.(\w+))?")
_CONFIGURATIONS_VALUE: Final = re.compile(r"configurations\.values\.(\w*)Value")
_URL_METHODS: Final = {
    "db": "DATABASE_URL",
    "db_url": "DATABASE_URL",
    "dj_db_url": "DATABASE_URL",
    "cache": "CACHE_URL",
    "cache_url": "CACHE_URL",
}


class CaughtError(Exception):
    """The evaluated program raises an exception inside a ``try`` statement."""

    def __init__(self, reads: frozenset[str] = frozenset()) -> None:
        super().__init__()
        self.reads = reads


@dataclass
class Read:
    """How a program uses one environment variable."""

    file: str
    default: Value = NONE
    is_json: bool = False
    is_mandatory: bool = False
    """Whether some code fails without it."""
    is_required: bool = False
    """Whether code that certainly runs at startup fails without it."""
    is_switch: bool = False
    """Whether a condition depends on it."""
    literals: list[str] = field(default_factory=list)
    """The strings that it is compared with."""


@dataclass(eq=False)
class Reader:
    """An object of django-environ, environs, python-decouple, or Starlette that reads variables."""

    library: str
    schemes: Mapping[str, Value] = field(default_factory=dict)
    prefix: str = ""


class Environment:
    """The environment of one evaluation. ``lookup`` returns a variable's value, or None if it is unset."""

    def __init__(self, lookup: Callable[[str], str | None]) -> None:
        self.lookup = lookup
        self.assigned: dict[str, Value] = {}
        """The variables that the program sets itself."""
        self.reads: dict[str, Read] = {}
        self.file = ""
        self.is_certain = True
        """Whether the current statement certainly runs at startup."""
        self.is_in_try = False

    def read(self, key: Value, default: Value | None) -> Value:
        """Return a variable's value. Without a default, the program fails if the variable is unset."""
        if not _NAME.fullmatch(name := key.text):
            return UNKNOWN
        record, reads = self.reads.setdefault(name, Read(self.file)), frozenset({name})
        if default is not None and record.default.data is None:
            record.default = default
        if name in self.assigned:
            return self.assigned[name].with_reads(reads)
        if (text := self.lookup(name)) is not None:
            if default is None and not self.is_in_try:
                self.require(reads)
            return wrap(text, reads)
        if default is None:
            self.fail(reads)
            return Value(reads=reads)
        return default.with_reads(reads)

    def fail(self, reads: frozenset[str]) -> None:
        """Record that the program raises an exception because these variables are unset. Raises CaughtError."""
        if self.is_in_try:
            raise CaughtError(reads)
        self.require(each for each in reads if self.lookup(each) is None)

    def require(self, names: Iterable[str]) -> None:
        for record in (self.reads[each] for each in names):
            record.is_mandatory = True
            record.is_required |= self.is_certain

    def note_switch(self, value: Value, alternatives: Iterable[Value] = ()) -> None:
        literals = [each.text for each in walk_values(alternatives) if each.text and not each.reads]
        for record in (self.reads[each] for each in value.reads):
            record.is_switch = True
            record.literals = list(dict.fromkeys((*record.literals, *literals)))[:20]

    def call(self, call: Call) -> Value | None:
        """Return the result of a library function that reads variables, or None for any other function."""
        first = call.find_argument(0, "key") or UNKNOWN
        if call.name in {"os.getenv", "os.environ.get", "os.environ.pop"}:
            return self.read(first, call.find_argument(1, "default") or NONE)
        if call.name == "os.environ.setdefault":
            self.assigned[first.text] = self.read(first, call.find_argument(1) or NONE)
            return self.assigned[first.text]
        if call.name == "dj_database_url.config":
            key = call.find_argument(0, "env") or Value("DATABASE_URL")
            return _parse_database_url(self.read(key, call.find_argument(1, "default") or NONE))
        if call.name == "dj_database_url.parse" or call.name.endswith(".db_url_config"):
            url = call.find_argument(0, "url") or UNKNOWN
            if url.data is None:
                self.fail(url.reads)
            return _parse_database_url(url)
        if _READER_CLASS.fullmatch(call.name):
            return Value(Reader(call.name.partition(".")[0], call.keywords, call.keywords.get("env_prefix", NONE).text))
        if found := _READER_OBJECT.fullmatch(call.name):
            return self.call_reader(Reader(call.name.partition(".")[0]), call._replace(name=found[1] or ""))
        return None

    def call_reader(self, reader: Reader, call: Call) -> Value:
        """Call a reader's method, or the reader itself if the call has no name."""
        key = call.find_argument(0, "var", "name", "key", "option") or Value(_URL_METHODS.get(call.name))
        if call.name in {"read_env", "prefixed", "seal", "add_parser", "parser_for", "read_envfile"}:
            return UNKNOWN
        is_plain = call.name in {"", "get", "get_value"}
        is_cast_first = (reader.library == "starlette" and is_plain) or (
            reader.library == "environ" and (is_plain or call.name in {"list", "tuple", "dict"})
        )
        default = call.find_argument(2 if is_cast_first else 1, "default")
        cast = call.find_argument(1 if is_cast_first else 2, "cast") if is_plain else Value(Unknown(call.name))
        if (scheme := reader.schemes.get(key.text)) is not None:
            parts = scheme.data if isinstance(scheme.data, list) and scheme.data else [scheme]
            cast, default = cast or parts[0], default or next(iter(parts[1:]), None)
        value = self.read(Value(reader.prefix + key.text if key.text else None), default)
        if cast is None and default is not None and reader.library == "environ" and isinstance(default.data, bool):
            cast = Value(Unknown("bool"))
        if cast is None:
            return value
        return _convert(value, cast.data.name if isinstance(cast.data, Unknown) else "custom")

    def read_settings_fields(self, instance: Scope, given: Mapping[str, Value]) -> None:
        """Fill an instance of pydantic's ``BaseSettings`` from the variables."""
        config = instance.names.get("model_config") or instance.names.get("Config") or NONE
        options = Value(config.data.names) if isinstance(config.data, Scope) else config
        delimiter = options.get("env_nested_delimiter").text
        for name, annotation in instance.annotations.items():
            if name in given or name.startswith(("_", "model_config")) or "ClassVar" in annotation:
                continue
            key = options.get("env_prefix").text + name
            model = (instance.outer.names.get(annotation, NONE) if instance.outer else NONE).data
            if not isinstance(model, Scope) or not model.external_bases & {"BaseModel", "BaseSettings"}:
                self._read_field(instance, name, key, options)
            elif delimiter or not isinstance(instance.names.get(name, NONE).data, Scope):
                nested = replace(model, names=dict(model.names), is_class=False)
                instance.names[name] = Value(nested)
                if delimiter:
                    for inner in nested.annotations:
                        self._read_field(nested, inner, f"{key}{delimiter}{inner}", options)
                elif "BaseSettings" in model.external_bases:
                    self.read_settings_fields(nested, {})

    def _read_field(self, instance: Scope, name: str, key: str, options: Value) -> None:
        annotation, default = instance.annotations[name], instance.names.get(name)
        if default is not None and isinstance(call := default.data, Call):
            aliases = walk_values([call.find_argument(-1, "validation_alias", "alias", "env") or NONE])
            key = next((each.text for each in aliases if each.text), key)
            default = UNKNOWN if "default_factory" in call.keywords else call.find_argument(0, "default")
        if default is None and re.search(r"Optional|None|Settings|Config|Field\(", annotation):
            default = NONE
        elif default is not None and default.data is ...:
            default = None
        key = key if options.get("case_sensitive").data is True else key.upper()
        is_list = bool(re.match(r"(?i)(?:optional\[)?(?:list|set|tuple)\b", annotation))
        value = self.read(Value(key), default)
        if key in self.reads:
            self.reads[key].is_json = is_list
        instance.names[name] = _convert(value, "json" if is_list else annotation)

    def resolve_setting(self, name: str, value: Value) -> Value:
        """Return a setting's value, reading the variable if django-configurations declares one."""
        if not isinstance(call := value.data, Call) or not (found := _CONFIGURATIONS_VALUE.fullmatch(call.name)):
            return value
        kind, options = found[1].lower(), Value(dict(call.keywords))
        default = call.find_argument(0, "default") or NONE
        is_url = kind in {"databaseurl", "cacheurl"}
        prefix = call.keywords.get("environ_prefix", Value("" if is_url else "DJANGO")).text.rstrip("_")
        key = options.get("environ_name").text or (f"{kind[:-3].upper()}_URL" if is_url else name)
        if options.get("environ").data is not False:
            is_required = kind == "secret" or options.get("environ_required").data is True
            default = self.read(Value(f"{prefix}_{key}".lstrip("_")), None if is_required else default)
        return Value({"default": _parse_database_url(default)}) if kind == "databaseurl" else _convert(default, kind)


def is_field_declaration(call: Call) -> bool:
    """Return whether a call declares a setting, whose variable is known only with the setting's name."""
    return call.name == "pydantic.Field" or bool(_CONFIGURATIONS_VALUE.fullmatch(call.name))


def _convert(value: Value, cast: str) -> Value:
    kind = cast.removesuffix("()").rpartition(".")[2].lower()
    if kind in {"db", "db_url", "dj_db_url"} or cast == "dj_database_url.parse":
        return _parse_database_url(value)
    if not isinstance(value.data, str):
        return value
    if kind in {"bool", "boolean"}:
        return Value(value.data.lower() in TRUE_VALUES, value.reads)
    if kind in {"list", "tuple", "csv", "commaseparatedstrings"}:
        return wrap([each.strip() for each in value.data.split(",") if each], value.reads)
    if kind in {"int", "json"}:
        return call_function(Call("int" if kind == "int" else "loads", [value], {}))
    return Value(reads=value.reads) if kind == "custom" else value


def _parse_database_url(url: Value) -> Value:
    """Return Django's settings for a database URL. The whole URL represents the host."""
    if is_scalar(url) and not url.data:
        return Value({}, url.reads)
    scheme, _, rest = url.text.partition("://")
    backend = {"sqlite": "sqlite3", "postgres": "postgresql", "psql": "postgresql"}.get(scheme, scheme)
    return Value(
        {
            "ENGINE": Value(f"django.db.backends.{backend}" if rest else Unknown(), url.reads),
            "NAME": Value(rest[1:], url.reads),
            "HOST": url,
            "OPTIONS": Value({}),
        },
        url.reads,
    )
