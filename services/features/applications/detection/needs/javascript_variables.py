"""Finds the environment variables that JavaScript or TypeScript source reads, and how it treats a missing one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice
from typing import Final

from swarmbus.features.applications.detection.needs.variable_reads import READS_MAX, Usage, VariableRead

_EXPRESSION_CHARACTERS_MAX: Final = 2000
_CONTEXT_CHARACTERS: Final = 160
_NAME: Final = r"([A-Z][A-Z0-9_]{1,127})\b"
_STRING: Final = r"""(?:"(?:[^"\\\n]|\\.){0,500}"|'(?:[^'\\\n]|\\.){0,500}'|`[^`]{0,500}`)"""
_LITERAL: Final = r"""["'`]([^"'`\n]{0,200})["'`]"""
_COMMENT: Final = re.compile(rf"({_STRING})|(?<![:\\])//.*|(?<![^\s(,])/\*[\s\S]*?(?:\*/|\Z)")
_DELIMITER: Final = re.compile(rf"{_STRING}|[()\[\]{{}},;]")
_OTHER_ENVIRONMENT: Final = re.compile(r"""(?m)^[ \t]*["']?(?:development|dev|test|testing|staging)["']?: *(?=\{)""")
_PROPERTY: Final = re.compile(rf"""(?<!meta\.)\b(?:process\.)?env(?:\??\.{_NAME}|\[["'`]{_NAME}["'`]\])""")
_CALL: Final = re.compile(
    r"""\b(?:(?i:config(?:Service)?|env)\.(?:get|getOrThrow|int|bool|array)|(?:get|required?|read)?_?[eE]nv\w{0,20})"""
    rf"""(?:<[\w |]{{1,40}}>)?\(\s*["'`]{_NAME}["'`]\s*(?:,\s*(?:{_LITERAL}|(?!\{{ *infer)([^\s)]))|\))?"""
)
_DESTRUCTURING: Final = re.compile(
    r"""\{([^{}]{1,2000})\}\s*(?:=\s*(?:process\.)?env\b(?![.\[(])|from\s*["']\$env/static/private)"""
)
_DESTRUCTURED_NAME: Final = re.compile(rf"(?:^|,)\s*{_NAME}(?:: *\w+)? *(= *(?:{_LITERAL})?)?")
_SCHEMA_ENTRY: Final = re.compile(
    rf"\b{_NAME}['\"]?:\s*(?=(?:z|v|[jJ]oi|[yY]up|Env\.schema|envalid|Type)\s*\.|(?:str|num|bool|port|url|host|email|json)\()"
)
_SCHEMA_FILE: Final = re.compile(
    r"cleanEnv|createEnv|Env\.(?:create|rules)|validationSchema|[(,]\s*process\.env\s*[,)]"
)
_SCHEMA_DEFAULT: Final = re.compile(rf"\bdefault(?::\s*|\(\s*){_LITERAL}")
_OPTIONAL_ENTRY: Final = re.compile(r"\bdefault\b|(?i:optional)|nullish|\.catch\(|\.when\(|requiredWhen|z\s*\.any")
_DECORATED_FIELD: Final = re.compile(rf"\)\n[ \t]*(?:readonly )?{_NAME}([?!]?)(: .*)")
_NAMED_SETTING: Final = re.compile(r"""\b(env|ENV|use_env_variable)["']?:\s*["']([A-Z][A-Z0-9_]{2,127})["']""")
_FALLBACK: Final = re.compile(rf"(?:!| as \w+|, 10)?\)?\s*(?:\|\||\?\?)\s*(?:{_LITERAL})?")
_REJECTION: Final = re.compile(
    r"(?:\s*\|\|\s*![\w.]+)*\s*\)\s*\{?\s*(?:(?:console|logger)\.\w+\([^;]{0,300}?\);?\s*)*(?:throw\b|process\.exit\(1)"
)
_TEST_AFTER: Final = re.compile(r"\s*(?:\?|&&|[=!]==?)")
_TEST_BEFORE: Final = re.compile(r"(?:\bif\s*\(|!|&&|\|\||\?\?|\btypeof|Boolean\()\s*\Z")
_STARTUP_USE: Final = re.compile(r"(?m)(?:^\S[^\n]*\bnew (?:Stripe|Resend)\(|\b(?:clientID|consumerKey): *)\Z")
"""Matches the text before a value that a library rejects as soon as the module is loaded, if the value is missing."""
_URL_USE: Final = re.compile(
    r"(?:\bconnectionString\s*[:=]|\bmongoUrl:|\b(?:mongoose|MongoClient)\s*\.connect\(|\bnew MongoClient\("
    r"|\b(?:postgres|pgp|drizzle|MongooseModule\.forRoot)\()\s*\Z"
)
_FIELD_USE: Final = re.compile(r"\b(host|port|user|username|password|database): *(?:\+|Number\(|parseInt\()?\Z")
_FIELD_TEMPLATES: Final = {"username": "{user}", "database": "{name}"}


def remove_unused_text(text: str) -> str:
    """Return source without its comments, and without the settings of other environments if it has production's."""
    text = _COMMENT.sub(lambda found: found[1] or "", text)
    if re.search(r"""\bproduction["']?: *\{""", text):
        for found in reversed(list(islice(_OTHER_ENVIRONMENT.finditer(text), READS_MAX))):
            text = text[: found.end()] + text[found.end() + len(read_expression(text, found.end())) :]
    return text


def read_expression(text: str, start: int) -> str:
    """Return the text from a position to the next comma, semicolon, or closing bracket at the same depth."""
    depth, end = 0, start + _EXPRESSION_CHARACTERS_MAX
    for found in _DELIMITER.finditer(text, start, end):
        depth += (found[0] in "([{") - (found[0] in ")]}")
        if depth < 0 or (depth == 0 and found[0] in ",;"):
            return text[start : found.start()]
    return text[start:end]


def find_variable_reads(path: str, text: str) -> Iterator[VariableRead]:
    """Yield each place where source without comments reads a variable."""
    for found in islice(_PROPERTY.finditer(text), READS_MAX):
        yield _describe_read(found[1] or found[2], path, text, found)
    for found in islice(_CALL.finditer(text), READS_MAX):
        read = _describe_read(found[1], path, text, found)
        if found[2] is not None or found[3]:
            read = read._replace(usage=Usage.OPTIONAL, default=found[2] or "")
        elif found[0].startswith("require") or (
            ".getOrThrow" in found[0] and re.search(r"config|module|strategy", path)
        ):
            read = read._replace(usage=Usage.REQUIRED)
        yield read
    entries = ((x[0], *entry) for x in _DESTRUCTURING.finditer(text) for entry in _DESTRUCTURED_NAME.findall(x[1]))
    for statement, name, equals, default in islice(entries, READS_MAX):
        # SvelteKit's build fails if a variable that is imported statically is missing.
        usage = Usage.REQUIRED if "$env" in statement else Usage.OPTIONAL if equals else _find_usage(name, text)
        yield VariableRead(name, path, usage, default)
    for key, name in _NAMED_SETTING.findall(text):
        yield VariableRead(name, path, template="{url}" if key == "use_env_variable" else "")
    yield from _find_schema_entries(path, text)


def _describe_read(name: str, path: str, text: str, found: re.Match[str]) -> VariableRead:
    before = text[max(0, found.start() - _CONTEXT_CHARACTERS) : found.start()]
    after = text[found.end() : found.end() + _EXPRESSION_CHARACTERS_MAX]
    read = VariableRead(name, path, template=_find_template(before, after))
    if _is_rejected(before, after):
        return read._replace(usage=Usage.REQUIRED)
    if fallback := _FALLBACK.match(after):
        return read._replace(usage=Usage.OPTIONAL, default=fallback[1] or "")
    if _TEST_AFTER.match(after) or _TEST_BEFORE.search(before):
        return read._replace(usage=Usage.OPTIONAL)
    if _STARTUP_USE.search(before) and not re.search(r"\bif ?\([^\n]{0,200}env\b", text):
        return read._replace(usage=Usage.REQUIRED)
    if alias := re.search(r"\b(?:const|let|var) (\w+)(?:: \w+)? = \Z", before):
        return read._replace(usage=_find_usage(alias[1], text))
    return read


def _is_rejected(before: str, after: str) -> bool:
    """Return whether a missing value stops the module from loading. A check in a function may never run."""
    return bool(re.search(r"(?m)^if ?\((?:![\w.]+ \|\| )*!\Z", before) and _REJECTION.match(after))


def _find_usage(alias: str, text: str) -> Usage:
    """Return the usage of a constant that contains a variable's value."""
    check = re.search(rf"!{alias}\b", text)
    if check and _is_rejected(
        text[max(0, check.start() - _CONTEXT_CHARACTERS) : check.start() + 1], text[check.end() :]
    ):
        return Usage.REQUIRED
    return Usage.OPTIONAL if f"if ({alias})" in text else Usage.UNCHECKED


def _find_template(before: str, after: str) -> str:
    if _URL_USE.search(before) or (
        re.search(r"new Sequelize\(\s*\Z", before) and re.match(r"!?\s*(?:\)|,\s*\{)", after)
    ):
        return "{url}"
    field = _FIELD_USE.search(before)
    # A mail server has a host and a password too, so the same object must name a database.
    if field and re.search(r"\bdatabase:", re.split(r"[{}]", before)[-1] + re.split(r"[{}]", after)[0]):
        return _FIELD_TEMPLATES.get(field[1], f"{{{field[1]}}}")
    return ""


def _find_schema_entries(path: str, text: str) -> Iterator[VariableRead]:
    """Yield the variables of envalid, Zod, Joi, AdonisJS, class-validator, and Fastify's JSON schemas."""
    if _SCHEMA_FILE.search(text) or re.search(r"(?i)\b(?:env|config)", path):
        for found in islice(_SCHEMA_ENTRY.finditer(text), READS_MAX):
            rule = read_expression(text, found.end())
            is_optional = _OPTIONAL_ENTRY.search(rule) or (
                rule.lower().startswith(("joi", "yup")) and "required" not in rule
            )
            default = _SCHEMA_DEFAULT.search(rule)
            yield VariableRead(
                found[1], path, Usage.OPTIONAL if is_optional else Usage.REQUIRED, default[1] if default else ""
            )
        yield from _find_decorated_fields(path, text) if "class-validator" in text else ()
    if re.search(r"fastify[/-]env|env-schema", text) and (required := re.search(r"required: *\[([^\]]*)", text)):
        for name in re.findall(_NAME, required[1])[:READS_MAX]:
            has_default = re.search(rf"\b{name}: *\{{[^{{}}]{{0,500}}\bdefault:", text)
            yield VariableRead(name, path, Usage.OPTIONAL if has_default else Usage.REQUIRED)


def _find_decorated_fields(path: str, text: str) -> Iterator[VariableRead]:
    start = 0
    for field in islice(_DECORATED_FIELD.finditer(text), READS_MAX):
        is_optional = (
            field[2] == "?" or "=" in field[3] or re.search("@IsOptional|@ValidateIf", text[start : field.start()])
        )
        yield VariableRead(field[1], path, Usage.OPTIONAL if is_optional else Usage.REQUIRED)
        start = field.end()
