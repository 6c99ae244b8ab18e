"""Finds the variables that a Python application needs, by evaluating its settings with trial values."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from swarmbus.features.applications.detection.needs.model import VariableNeed, VariableRole
from swarmbus.features.applications.detection.needs.python_environment import Read
from swarmbus.features.applications.detection.needs.python_evaluator import Evaluator
from swarmbus.features.applications.detection.needs.python_program import SETTINGS_VARIABLE, Program
from swarmbus.features.applications.detection.needs.python_values import NONE, collect_reads, walk_values
from swarmbus.features.applications.detection.needs.variable_names import classify_variable, is_variable_name

_HOST: Final = "trial.example.net"
_URL: Final = f"https://{_HOST}"
_HOST_SETTINGS: Final = {"ALLOWED_HOSTS": _HOST, "TRUSTED_HOSTS": _HOST, "CSRF_TRUSTED_ORIGINS": _URL}
_HOST_TEMPLATES: Final = ("{host}", "{url}", '["{host}"]', '["{url}"]')
_HOST_NAME: Final = re.compile(r"HOST|DOMAIN|ORIGIN|SITE|(?:APP|BASE|PUBLIC|EXTERNAL)_URL")
_LOCAL_ADDRESS: Final = re.compile(r"(?:localhost|127\.0\.0\.1|example\.(?:com|org))(?::[358]0[08]0)?(?![:\d])")
"""Matches the site's own address in development. Another port usually belongs to another service."""
_SECRET_SETTINGS: Final = ("SECRET_KEY", "JWT_SECRET_KEY", "SECURITY_PASSWORD_SALT", "WTF_CSRF_SECRET_KEY")
_HTTPS_SETTINGS: Final = ("SECURE_SSL_REDIRECT", "SESSION_COOKIE_SECURE", "CSRF_COOKIE_SECURE")
_STAGE_NAME: Final = re.compile(r"(?:^|_)(?:ENV|ENVIRONMENT|CONFIG|CONFIGURATION|SETTINGS|MODE|STAGE|PROFILE)(?:_|$)")
_PLATFORM_NAME: Final = re.compile(r"PROD|DEV|DEBUG|LOCAL|DEPLOY|DYNO|HEROKU|RENDER|RAILWAY|FLY_|WEBSITE_HOSTNAME")
_DEVELOPMENT: Final = re.compile(r"(?i)(?:^|[._])(?:dev|local|debug|default)")
_PRODUCTION: Final = re.compile(r"(?i)(?:^|[._])prod")
_SETTINGS_MODULES: Final = (r"settings[._]prod(?:uction)?", r"settings\.(?:base|common|defaults?)", "settings")
_TOKEN_SETTINGS: Final = {
    re.compile(r"(?:JWT_)?ALGORITHM"): "HS256",
    re.compile(r"(?:JWT_)?ACCESS_TOKEN_EXPIR\w+_MINUTES"): "30",
}
_SETTINGS_PATTERNS: Final = tuple(re.compile(rf"(?:\w+\.)*{each}") for each in _SETTINGS_MODULES)
_PLAIN_VALUE: Final = re.compile(r"[\w.:-]{1,100}")
_OFF: Final = ("False", "false", "0", "")
_ON: Final = ("True", "true", "1")


def find_production_variables(program: Program, env: Mapping[str, str]) -> list[VariableNeed]:
    """Return the variables that select the production settings and turn off debug mode, unless ``env`` does."""
    run = program.evaluate(env)
    found = _select_settings_module(program, env, run) if program.manage_script else _select_stage(program, env, run)
    if found:
        env = {**env, **{each.name: each.value for each in found}}
        run = program.evaluate(env)
    if debug := _turn_off(program, env, run, "DEBUG"):
        found.append(debug)
        env = {**env, debug.name: debug.value}
        run = program.evaluate(env)
    switches = (_turn_off(program, env, run, each) for each in _HTTPS_SETTINGS)
    return [*found, *(each._replace(is_required=False) for each in switches if each)]


def _select_settings_module(program: Program, env: Mapping[str, str], run: Evaluator) -> list[VariableNeed]:
    if SETTINGS_VARIABLE in env:
        return []
    current = chosen = program.find_settings_module(run)
    package, _, last = current.rpartition(".")
    debug = run.settings.get("DEBUG", NONE)
    is_development = _DEVELOPMENT.search(last) or not run.settings or "DATABASES" not in run.settings
    if not _PRODUCTION.search(last) and (
        is_development or (debug.data and not _find_switch(program, env, run, "DEBUG"))
    ):
        names = (
            f"{parent}.{form.format(stage)}".lstrip(".")
            for stage in ("production", "prod")
            for parent in (current, package, f"{package}.settings")
            for form in ("{}", "settings_{}", "{}_settings")
        )
        chosen = next((each for each in names if program.modules.has_file(program.modules.find(each) or "")), current)
    chosen = chosen or _guess_settings_module(program)
    if not _PLAIN_VALUE.fullmatch(chosen) or chosen == current == program.find_management_settings(env):
        return []
    source = program.modules.find(chosen) or program.manage_script
    return [VariableNeed(SETTINGS_VARIABLE, VariableRole.PRODUCTION, source, chosen)]


def _guess_settings_module(program: Program) -> str:
    """Return the likeliest settings module of a project that names none, or an empty string."""
    root = f"{program.modules.root}/"
    modules = [each.removeprefix(root).removesuffix(".py").replace("/", ".") for each in program.files]
    for pattern in _SETTINGS_PATTERNS:
        if found := next((each for each in modules if pattern.fullmatch(each)), ""):
            return found
    packages = (each.removesuffix(".__init__") for each in modules if each.endswith("settings.__init__"))
    return next(packages, "")


def _select_stage(program: Program, env: Mapping[str, str], run: Evaluator) -> list[VariableNeed]:
    """Return the variables, such as ``FLASK_CONFIG``, that select one of an application's configurations."""
    found = []
    for name, read in run.environment.reads.items():
        is_development = not read.default.text or _DEVELOPMENT.search(read.default.text)
        if name in env or not _STAGE_NAME.search(name) or not read.is_switch or not is_development:
            continue
        choices = [each for each in read.literals if _PRODUCTION.search(each)]
        if not read.literals:
            choices = list(_list_production_classes(program)) if "." in read.default.text or read.is_required else []
        elif any(map(_DEVELOPMENT.search, read.literals)) and read.default.text in read.literals:
            choices.append("production")
        if choices and _PLAIN_VALUE.fullmatch(choices[0]):
            found.append(VariableNeed(name, VariableRole.PRODUCTION, read.file, choices[0]))
    return found


def _list_production_classes(program: Program) -> Iterator[str]:
    for file in (each for each in program.files if re.search(r"config|settings", each)):
        module = file.removeprefix(f"{program.modules.root}/").removesuffix(".py").removesuffix("/__init__")
        for name in re.findall(r"(?m)^class (Prod\w*)", program.modules.read(file)):
            yield f"{module.replace('/', '.')}.{name}"


def _turn_off(program: Program, env: Mapping[str, str], run: Evaluator, setting: str) -> VariableNeed | None:
    value = run.settings.get(setting, NONE)
    reads = run.environment.reads
    is_undecided = not value.is_known and any(
        reads[each].is_required or reads[each].default.data for each in value.reads
    )
    if is_undecided or (value.is_known and value.data) or any(reads[each].is_required for each in value.reads):
        if found := _find_switch(program, env, run, setting):
            return found
        # A parser that isn't modeled almost certainly accepts False.
        for name in sorted(value.reads - env.keys()) if is_undecided else ():
            if setting in name:
                return VariableNeed(name, VariableRole.PRODUCTION, reads[name].file, "False")
    return None


def _find_switch(program: Program, env: Mapping[str, str], run: Evaluator, setting: str) -> VariableNeed | None:
    """Return a variable and a value that make a setting false."""
    reads = run.environment.reads
    names = sorted(run.settings[setting].reads, key=lambda each: (setting not in each, each))
    if setting == "DEBUG":
        names += [x for x in reads if reads[x].is_switch and (_STAGE_NAME.search(x) or _PLATFORM_NAME.search(x))]
    for name in (each for each in dict.fromkeys(names) if each not in env and each != SETTINGS_VARIABLE):
        if setting != "DEBUG" and not re.search(r"SSL|HTTPS|SECURE|TLS", name):
            continue
        for text in _list_switch_values(name, reads[name]):
            if not program.modules.has_spare_steps:
                return None
            trial = program.evaluate({**env, name: text})
            result = trial.settings.get(setting, NONE)
            # Such settings sign in with an identity that only Azure's computers have.
            needs_azure = _uses_azure_identity(trial) and not _uses_azure_identity(run) and not program.manage_script
            if trial.settings and result.is_known and not result.data and not needs_azure:
                if "HOSTNAME" in name:
                    return VariableNeed(name, VariableRole.HOST, reads[name].file, "{host}")
                return VariableNeed(name, VariableRole.PRODUCTION, reads[name].file, text)
    return None


def _uses_azure_identity(run: Evaluator) -> bool:
    return any(each.name.startswith("azure.identity.") for each in run.calls)


def _list_switch_values(name: str, read: Read) -> list[str]:
    literals = [each for each in read.literals if _PLAIN_VALUE.fullmatch(each)]
    production = [each for each in literals if _PRODUCTION.search(each)]
    if _STAGE_NAME.search(name) and not re.search(r"DEBUG|DEV|PROD", name):
        return [*production, "production"]
    is_negative = re.search(r"DEBUG|DEV|LOCAL|SSL|SECURE|HTTPS", name)
    return list(dict.fromkeys((*production, *((*_OFF, *_ON) if is_negative else (*_ON, *_OFF)), *literals)))


def list_variables(program: Program, env: Mapping[str, str], run: Evaluator) -> Iterator[VariableNeed]:
    """Yield the secrets, the host names, and the other variables that a deep evaluation requires."""
    signing = collect_reads(run.settings.get(each, NONE) for each in _SECRET_SETTINGS)
    hosts = {each.name: each for each in _list_host_variables(program, env, run)}
    for name, read in run.environment.reads.items():
        if not is_variable_name(name) or (name in run.environment.assigned and not read.is_required):
            continue
        named = classify_variable(name.replace("__", "_"), read.file, is_required=read.is_required)
        need = hosts.get(name) or named._replace(name=name)
        if name in signing and re.search(r"SECRET|KEY|SALT", name) and not re.search(r"FILE|PATH|FALLBACK", name):
            need = need._replace(role=VariableRole.SECRET)
        if need.role is VariableRole.SECRET:
            is_signing = name in signing or bool(re.search(r"SECRET_KEY|JWT|SESSION", name))
            yield need._replace(is_required=read.is_mandatory or bool(read.default.data) or is_signing)
        elif name in hosts:
            yield need
        elif need.role is VariableRole.HOST or (read.is_mandatory and re.search(r"SITE_HOSTS?$|^SERVER_NAME$", name)):
            yield _describe_address(need, read)
        elif read.is_required and (value := _find_token_setting(program, run, name)):
            yield need._replace(role=VariableRole.PRODUCTION, value=value)
        elif read.is_required:
            yield need


def _find_token_setting(program: Program, run: Evaluator, name: str) -> str:
    """Return the usual value of a setting for JSON Web Tokens that a shared secret signs, or an empty string."""
    names = " ".join(run.environment.reads)
    if program.packages.keys().isdisjoint({"pyjwt", "python-jose"}) or "SECRET" not in names or "PRIVATE" in names:
        return ""
    return next((value for pattern, value in _TOKEN_SETTINGS.items() if pattern.fullmatch(name)), "")


def _describe_address(need: VariableNeed, read: Read) -> VariableNeed:
    default = next((each.text for each in walk_values([read.default]) if each.text), "")
    template = ("{url}" if "://" in default else "{host}") if default and default != "*" else need.value or "{host}"
    return need._replace(
        role=VariableRole.HOST,
        value=f'["{template}"]' if read.is_json else template,
        is_required=read.is_mandatory or bool(_LOCAL_ADDRESS.search(default)),
    )


def _list_host_variables(program: Program, env: Mapping[str, str], run: Evaluator) -> Iterator[VariableNeed]:
    """Yield each variable that adds the site's address to a list of accepted hosts, in the form that it parses."""
    reads = run.environment.reads
    feeding = collect_reads(run.settings.get(each, NONE) for each in _HOST_SETTINGS)
    is_accepted = any(each.text == "*" for each in walk_values([run.settings.get("ALLOWED_HOSTS", NONE)]))
    names = [
        x for x in reads if x in feeding or (reads[x].is_switch and _HOST_NAME.search(x) and program.manage_script)
    ]
    for name in sorted(names, key=lambda each: "ALLOWED_HOST" not in each):
        if re.search(r"DB|DATABASE|MAIL|REDIS|SMTP|POSTGRES|S3|AWS|CODESPACE|GITPOD", name):
            continue
        for template in _HOST_TEMPLATES if program.modules.has_spare_steps else ():
            trial = program.evaluate({**env, name: template.replace("{host}", _HOST).replace("{url}", _URL)})
            if accepted := _list_accepting_settings(trial):
                read, is_for_hosts = reads[name], accepted != ["CSRF_TRUSTED_ORIGINS"]
                has_other_host = any("." in x.text or x.text == "localhost" for x in walk_values([read.default]))
                is_required = not is_for_hosts or not is_accepted or has_other_host or read.is_mandatory
                is_accepted |= is_for_hosts
                yield VariableNeed(name, VariableRole.HOST, read.file, template, is_required)
                break


def _list_accepting_settings(run: Evaluator) -> list[str]:
    return [
        setting
        for setting, wanted in _HOST_SETTINGS.items()
        if any(each.text.removeprefix(".") == wanted for each in walk_values([run.settings.get(setting, NONE)]))
    ]
