"""Evaluates the part of a Python program that configures it, to find how its settings depend on the environment.

Invariants:

- No code of the application is imported or executed. Only its syntax tree is interpreted, and the result of a library
  call is unknown unless ``python_values`` or ``python_environment`` models it.
- Nothing is written, and only the application's Python files are read.
- All evaluations of one application share a limited number of steps.
"""

from __future__ import annotations

import ast
import contextlib
import posixpath
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Final

from swarmbus.features.applications.detection.needs.python_environment import (
    CaughtError,
    Environment,
    Reader,
    is_field_declaration,
)
from swarmbus.features.applications.detection.needs.python_modules import Modules, StepLimitError
from swarmbus.features.applications.detection.needs.python_values import (
    NONE,
    ROOT,
    SIZE_MAX,
    UNKNOWN,
    Call,
    Function,
    Scope,
    Unknown,
    Value,
    apply_operator,
    call_function,
    call_method,
    collect_reads,
    compare,
    is_scalar,
    join_text,
    read_attribute,
    wrap,
)

_CALL_DEPTH_MAX: Final = 8
_ITERATIONS_MAX: Final = 50
_ENVIRON: Final = Unknown("os.environ")


class Evaluator:
    """One evaluation of an application. Afterward, its attributes describe what the application did."""

    def __init__(self, modules: Modules, lookup: Callable[[str], str | None]) -> None:
        self.modules = modules
        self.environment = Environment(lookup)
        self.settings: dict[str, Value] = {}
        """Django's settings, or Flask's ``app.config``."""
        self.calls: list[Call] = []
        self.loaded: dict[str, Scope] = {}
        self.uncalled: dict[ast.AST, Function] = {}
        self._conditions: list[frozenset[str]] = []
        self._call_depth = 0

    @contextlib.contextmanager
    def tolerate_limits(self) -> Iterator[None]:
        """End the block early if the program or a number in it is too large. The results so far remain."""
        with contextlib.suppress(StepLimitError, RecursionError, MemoryError, ValueError):
            yield

    def import_module(self, name: str, importer: str = "") -> Scope | None:
        """Evaluate a module after its packages. Return None if it isn't part of the application."""
        parts, scope = name.split("."), None
        for count in range(1, len(parts) + 1):
            if (file := self.modules.find(".".join(parts[:count]), importer)) is None:
                return None
            scope = self.load_file(file, ".".join(parts[:count]))
        return scope

    def load_file(self, file: str, name: str) -> Scope:
        if file not in self.loaded:
            scope = self.loaded[file] = Scope(file, name, is_module=True)
            scope.names.update(__name__=Value(name), __file__=Value(str(ROOT / file)))
            with self._enter(is_in_try=False):
                self._run(self.modules.parse(file), scope)
        return self.loaded[file]

    def find_object(self, path: str) -> Value:
        """Return the module, or the object in a module, that has a dotted name."""
        if (module := self.import_module(path)) is not None:
            return Value(module)
        parent, _, name = path.replace(":", ".").rpartition(".")
        return module.names.get(name, UNKNOWN) if (module := self.import_module(parent)) else UNKNOWN

    def load_settings(self, source: Value) -> None:
        """Copy the uppercase attributes of a module, a class, or an instance to ``settings``."""
        self.environment.note_switch(source)
        if source.data is None:
            self.environment.fail(source.reads)
        source = self.find_object(source.text) if source.text else source
        if isinstance(source.data, Scope):
            for name in [each for each in source.data.names if each.isupper()]:
                self.settings[name] = self.environment.resolve_setting(name, self._get_attribute(source, name))

    def call_remaining_functions(self, is_relevant: Callable[[Function], bool]) -> None:
        """Evaluate the functions that startup doesn't call, such as request handlers, with unknown arguments."""
        settings = dict(self.settings)
        with self._enter(is_certain=False):
            for function in list(filter(is_relevant, self.uncalled.values())):
                self.call(Value(function), Call("", (), {}))
        self.settings.update(settings)

    @contextlib.contextmanager
    def _enter(
        self, *, is_certain: bool = True, is_in_try: bool | None = None, condition: frozenset[str] | None = None
    ) -> Iterator[None]:
        state, depth = self.environment, len(self._conditions)
        before = state.is_certain, state.is_in_try, state.file
        state.is_certain &= is_certain
        state.is_in_try = state.is_in_try if is_in_try is None else is_in_try
        if condition is not None:
            self._conditions.append(condition)
        try:
            yield
        finally:
            state.is_certain, state.is_in_try, state.file = before
            del self._conditions[depth:]

    def _run(self, body: Sequence[ast.stmt], scope: Scope) -> Value | None:
        """Evaluate statements. Return the function's result if one of them returns."""
        for node in body:
            self.modules.count_step()
            self.environment.file = scope.file
            if (result := self._run_statement(node, scope)) is not None:
                return result
        return None

    def _run_statement(self, node: ast.stmt, scope: Scope) -> Value | None:
        match node:
            case ast.Assign() | ast.AnnAssign() | ast.AugAssign():
                self._run_assignment(node, scope)
            case ast.Expr():
                self._evaluate(node.value, scope)
            case ast.Import() | ast.ImportFrom():
                self._run_import(node, scope)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                names = (getattr(each, "id", "") or getattr(each, "attr", "") for each in node.decorator_list)
                function = self.uncalled[node] = Function(node, scope, " ".join(names))
                scope.names[node.name] = Value(function)
            case ast.ClassDef():
                self._define_class(node, scope)
            case ast.Return():
                return self._evaluate(node.value, scope)
            case ast.If():
                return self._run_if(node, scope)
            case ast.Try():
                return self._run_try(node, scope)
            case ast.With() | ast.AsyncWith():
                for item in node.items:
                    self._assign(item.optional_vars, self._evaluate(item.context_expr, scope), scope)
                return self._run(node.body, scope)
            case ast.For():
                results = (self._run(node.body, scope) for _ in self._iterate(node.target, node.iter, scope))
                with self._enter(is_certain=not any(isinstance(each, ast.If) for each in node.body[1:])):
                    return next((each for each in results if each is not None), None)
            case ast.Raise():
                return self._raise(self._conditions[-1] if self._conditions else frozenset(), scope)
            case ast.Assert() if not (test := self._evaluate(node.test, scope)).data:
                self._raise(test.reads, scope)
        return None

    def _raise(self, reads: frozenset[str], scope: Scope) -> Value | None:
        """Attribute an exception to the variables in its condition. A module continues, to reveal its other needs."""
        records = self.environment.reads
        unset = (x for x in reads if not (records[x].default.data or records[x].literals or "DEBUG" in x))
        self.environment.fail(frozenset(unset))
        return None if scope.is_module or scope.is_class else Value(reads=reads)

    def _run_assignment(self, node: ast.Assign | ast.AnnAssign | ast.AugAssign, scope: Scope) -> None:
        if isinstance(node, ast.AnnAssign) and scope.is_class and isinstance(node.target, ast.Name):
            scope.annotations[node.target.id] = ast.unparse(node.annotation)
        if node.value is None:
            return
        value = self._evaluate(node.value, scope)
        if isinstance(node, ast.AugAssign):
            value = apply_operator(node.op, self._evaluate(node.target, scope), value)
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            self._assign(target, value, scope)

    def _assign(self, target: ast.expr | None, value: Value, scope: Scope) -> None:
        match target:
            case ast.Name():
                scope.names[target.id] = value
            case ast.Tuple() | ast.List():
                items = iter(value.data if isinstance(value.data, list) else ())
                for each in target.elts:
                    self._assign(each, next(items, Value(reads=value.reads)), scope)
            case ast.Attribute():
                if isinstance(owner := self._evaluate(target.value, scope).data, Scope):
                    owner.names[target.attr] = value
                elif target.attr in {"secret_key", "debug"} and _is_flask(owner):
                    self.settings[target.attr.upper()] = value
            case ast.Subscript():
                owner, key = self._evaluate(target.value, scope).data, self._evaluate(target.slice, scope)
                if isinstance(owner, dict) and key.text:
                    owner[key.text] = value
                elif owner == _ENVIRON:
                    self.environment.assigned[key.text] = value
            case _:
                pass

    def _run_import(self, node: ast.Import | ast.ImportFrom, scope: Scope) -> None:
        if isinstance(node, ast.Import):
            for alias in node.names:
                self.import_module(alias.name, scope.file)
                name = alias.name if alias.asname else alias.name.partition(".")[0]
                scope.names[alias.asname or name] = Value(self.import_module(name, scope.file) or Unknown(name))
            return
        name = node.module or ""
        if node.level:
            package = self.modules.format_package(scope.file).split(".")
            name = ".".join(filter(None, (*package[: len(package) - node.level + 1], name)))
        module = self.import_module(name, scope.file)
        is_local = node.level or "local" in name or self.modules.find(name.partition(".")[0], scope.file)
        if module is None and is_local:
            self.environment.fail(frozenset())
        for alias in node.names:
            if alias.name == "*":
                public = module.names.items() if module else ()
                scope.names.update({key: each for key, each in public if not key.startswith("_")})
            else:
                scope.names[alias.asname or alias.name] = self._get_attribute(
                    Value(module or Unknown(name)), alias.name
                )

    def _define_class(self, node: ast.ClassDef, scope: Scope) -> None:
        defined = Scope(scope.file, node.name, scope, is_class=True)
        for base in reversed([self._evaluate(each, scope).data for each in node.bases]):
            if isinstance(base, Scope):
                defined.names.update(base.names)
                defined.annotations.update(base.annotations)
                defined.external_bases |= base.external_bases
            elif isinstance(base, Unknown):
                defined.external_bases |= {base.name.rpartition(".")[2]}
        scope.names[node.name] = Value(defined)
        # Models, forms, and schemas are most of an application's classes, and configure nothing.
        is_data = any(each.endswith(("Model", "Form", "Serializer", "Schema")) for each in defined.external_bases)
        if not is_data or "BaseSettings" in scope.names:
            self._run(node.body, defined)

    def _run_if(self, node: ast.If, scope: Scope) -> Value | None:
        test = self._test(node.test, scope)
        with self._enter(is_certain=test.is_known, condition=test.reads):
            if test.is_known:
                return self._run(node.body if test.data else node.orelse, scope)
            # An unknown condition counts as false, but its body still shows which variables are read.
            before = dict(scope.names)
            early = self._run(node.body, scope)
            for name, value in before.items():
                if (changed := scope.names[name]) is not value:
                    scope.names[name] = changed if value.data is None else value.with_reads(changed.reads)
            result = self._run(node.orelse, scope)
        if early is not None:
            self.environment.is_certain &= scope.is_module
        return result

    def _run_try(self, node: ast.Try, scope: Scope) -> Value | None:
        try:
            with self._enter(is_in_try=True if node.handlers else None):
                result = self._run(node.body, scope)
        except CaughtError as error:
            if not node.handlers:
                raise
            self.environment.note_switch(Value(reads=error.reads))
            with self._enter(condition=error.reads):
                return self._run(node.handlers[0].body, scope)
        return result or self._run([*node.orelse, *node.finalbody], scope)

    def _iterate(self, target: ast.expr, source: ast.expr, scope: Scope) -> Iterator[None]:
        value = self._evaluate(source, scope)
        items = list(map(wrap, value.data)) if isinstance(value.data, list | dict) else [Value(reads=value.reads)]
        for each in items[:_ITERATIONS_MAX]:
            self._assign(target, each, scope)
            yield

    def _test(self, node: ast.expr, scope: Scope) -> Value:
        value = self._evaluate(node, scope)
        self.environment.note_switch(value)
        return value

    def _evaluate(self, node: ast.expr | None, scope: Scope) -> Value:
        self.modules.count_step()
        match node:
            case None:
                return NONE
            case ast.Constant():
                return wrap(node.value)
            case ast.Name():
                current: Scope | None = scope
                while current is not None and (node.id not in current.names or (current.is_class and current != scope)):
                    current = current.outer
                return current.names[node.id] if current else Value(Unknown(node.id))
            case ast.Attribute():
                return self._get_attribute(self._evaluate(node.value, scope), node.attr)
            case ast.Call():
                return self._evaluate_call(node, scope)
            case ast.Subscript():
                return self._evaluate_subscript(node, scope)
            case ast.BinOp():
                left, right = self._evaluate(node.left, scope), self._evaluate(node.right, scope)
                for each in (left, right):
                    if each.data is None and each.reads and isinstance(node.op, ast.Add):
                        self.environment.fail(each.reads)
                return apply_operator(node.op, left, right)
            case ast.FormattedValue() | ast.Await() | ast.Yield():
                return self._evaluate(node.value, scope)
            case ast.BoolOp() | ast.IfExp() | ast.UnaryOp() | ast.Compare():
                return self._evaluate_condition(node, scope)
            case _:
                return self._evaluate_constructor(node, scope)

    def _evaluate_constructor(self, node: ast.expr, scope: Scope) -> Value:
        match node:
            case ast.JoinedStr():
                return join_text([self._evaluate(each, scope) for each in node.values])
            case ast.List() | ast.Tuple() | ast.Set():
                return wrap(self._evaluate_items(node.elts, scope))
            case ast.Dict():
                entries = {}
                for key_node, value_node in zip(node.keys, node.values, strict=True):
                    key, value = self._evaluate(key_node, scope), self._evaluate(value_node, scope)
                    if key_node is None and isinstance(value.data, dict):
                        entries.update(value.data)
                    elif is_scalar(key):
                        entries[key.data] = value
                return Value(entries)
            case ast.ListComp() | ast.GeneratorExp() | ast.SetComp():
                inner, loop = Scope(scope.file, outer=replace(scope, is_class=False)), node.generators[0]
                items = [
                    self._evaluate(node.elt, inner)
                    for _ in self._iterate(loop.target, loop.iter, inner)
                    if all(self._evaluate(each, inner).data for each in loop.ifs)
                ]
                return Value(items, collect_reads(inner.names.values()))
            case ast.NamedExpr():
                scope.names[node.target.id] = self._evaluate(node.value, scope)
                return scope.names[node.target.id]
            case ast.Lambda():
                return Value(Function(node, scope))
            case _:
                return UNKNOWN

    def _evaluate_items(self, nodes: Sequence[ast.expr], scope: Scope) -> list[Value]:
        items: list[Value] = []
        for node in nodes:
            if len(items) > SIZE_MAX:
                break
            value = self._evaluate(node.value if isinstance(node, ast.Starred) else node, scope)
            items += value.data if isinstance(node, ast.Starred) and isinstance(value.data, list) else [value]
        return items

    def _evaluate_condition(self, node: ast.BoolOp | ast.IfExp | ast.UnaryOp | ast.Compare, scope: Scope) -> Value:
        if isinstance(node, ast.UnaryOp):
            value = self._evaluate(node.operand, scope)
            if isinstance(node.op, ast.USub) and isinstance(value.data, int):
                return Value(-value.data, value.reads)
            return Value(not value.data if value.is_known and isinstance(node.op, ast.Not) else Unknown(), value.reads)
        if isinstance(node, ast.IfExp):
            test = self._test(node.test, scope)
            with self._enter(is_certain=test.is_known):
                reads = frozenset() if test.is_known else self._evaluate(node.body, scope).reads
                chosen = node.body if test.is_known and test.data else node.orelse
                return self._evaluate(chosen, scope).with_reads(reads)
        if isinstance(node, ast.Compare):
            left, right = self._evaluate(node.left, scope), self._evaluate(node.comparators[0], scope)
            if right.data == _ENVIRON:
                left = self.environment.read(left, NONE)
                return compare(ast.IsNot() if isinstance(node.ops[0], ast.In) else ast.Is(), left, NONE)
            self.environment.note_switch(left, [right])
            self.environment.note_switch(right, [left])
            return compare(node.ops[0], left, right)
        result = self._test(node.values[0], scope)
        for operand in node.values[1:]:
            if result.is_known and bool(result.data) == isinstance(node.op, ast.Or):
                break
            with self._enter(is_certain=result.is_known):
                value = self._evaluate(operand, scope)
            if isinstance(node.op, ast.Or) and len(result.reads) == 1 and value.text and not value.reads:
                self.environment.reads[min(result.reads)].default = value
            result = value.with_reads(result.reads) if result.is_known else result.with_reads(value.reads)
        return result

    def _evaluate_subscript(self, node: ast.Subscript, scope: Scope) -> Value:
        owner = self._evaluate(node.value, scope)
        if isinstance(node.slice, ast.Slice):
            start, stop = (self._evaluate(each, scope).data for each in (node.slice.lower, node.slice.upper))
            if isinstance(owner.data, str | list) and isinstance(start, int | None) and isinstance(stop, int | None):
                return Value(owner.data[start:stop], owner.reads)
            return Value(reads=owner.reads)
        key = self._evaluate(node.slice, scope)
        if owner.data == _ENVIRON:
            return self.environment.read(key, None)
        if isinstance(owner.data, dict):
            self.environment.note_switch(key, map(Value, owner.data))
            if is_scalar(key) and key.data in owner.data:
                return wrap(owner.data[key.data]).with_reads(owner.reads)
        if (
            isinstance(owner.data, list)
            and isinstance(key.data, int)
            and -len(owner.data) <= key.data < len(owner.data)
        ):
            return wrap(owner.data[key.data])
        return Value(reads=owner.reads)

    def _get_attribute(self, owner: Value, name: str) -> Value:
        data = owner.data
        if isinstance(data, Unknown):
            return self._get_external_attribute(owner, name)
        if not isinstance(data, Scope):
            return read_attribute(owner, name) or Value(reads=owner.reads)
        if (found := data.names.get(name)) is None:
            if data.names is self.settings and name == "BASE_DIR":  # Django's settings are still being loaded.
                modules = (each for file, each in self.loaded.items() if "settings" in file)
                return next((each.names[name] for each in modules if name in each.names), UNKNOWN)
            if "Flask" in data.external_bases:
                return self._get_external_attribute(Value(Unknown("flask.Flask()")), name)
            module = self.import_module(f"{data.name}.{name}", data.file) if data.is_module else None
            return Value(module) if module else UNKNOWN
        function = found.data
        if not isinstance(function, Function) or not function.scope.is_class or "staticmethod" in function.decorators:
            return found
        method = Value(replace(function, receiver=owner))
        is_property = "property" in function.decorators or "computed_field" in function.decorators
        return self.call(method, Call("", (), {})) if is_property else method

    def _get_external_attribute(self, owner: Value, name: str) -> Value:
        path = f"{owner.data.name}.{name}"[-100:]
        if name == "config" and (_is_flask(owner.data) or owner.data.name in {"", "app"}):
            return Value(self.settings)
        if name == "instance_path":
            return Value(str(ROOT / self.modules.root / "instance"))
        if name == "root_path" and (file := next((x.file for x in self.calls if x.name == "flask.Flask"), "")):
            return Value(str((ROOT / file).parent))
        if path == "sys.argv":
            return wrap(["server"])
        if path == "django.conf.settings":
            return Value(Scope("", names=self.settings))
        return Value({"os.name": "posix", "sys.platform": "linux"}.get(path, Unknown(path)), owner.reads)

    def _evaluate_call(self, node: ast.Call, scope: Scope) -> Value:
        method = node.func.attr if isinstance(node.func, ast.Attribute) else ""
        owner = self._evaluate(node.func.value if isinstance(node.func, ast.Attribute) else node.func, scope)
        args, keywords = self._evaluate_items(node.args, scope), {}
        for keyword in node.keywords:
            value = self._evaluate(keyword.value, scope)
            entries = {keyword.arg: value} if keyword.arg else value.data if isinstance(value.data, dict) else {}
            keywords.update({str(key): each for key, each in entries.items()})
        call = Call(method, args, keywords, scope.file)
        if not method or isinstance(owner.data, Scope | Unknown):
            return self.call(self._get_attribute(owner, method) if method else owner, call)
        return self._call_method(owner, call)

    def _call_method(self, owner: Value, call: Call) -> Value:
        first = call.find_argument(0) or UNKNOWN
        if isinstance(owner.data, Reader):
            return self.environment.call_reader(owner.data, call)
        if owner.data is None and owner.reads:
            self.environment.fail(owner.reads)
        elif owner.data is self.settings and call.name == "from_object":
            self.load_settings(first)
        elif owner.data is self.settings and call.name == "from_pyfile":
            file = posixpath.join(posixpath.dirname(call.file), first.text)
            if self.modules.has_file(file):
                self.load_settings(Value(self.load_file(file, "config")))
        elif owner.data is self.settings and call.name == "from_prefixed_env":
            prefix = (call.find_argument(0, "prefix") or Value("FLASK")).text
            for name in ("SECRET_KEY", "SQLALCHEMY_DATABASE_URI"):
                self.settings[name] = self.environment.read(Value(f"{prefix}_{name}"), self.settings.get(name, NONE))
        elif isinstance(owner.data, dict) and call.name == "get":
            self.environment.note_switch(first, map(Value, owner.data))
        elif isinstance(owner.data, PurePosixPath) and call.name in {"exists", "is_file"}:
            return Value(self.modules.has_file(owner.text))
        return call_method(owner, call)

    def call(self, callee: Value, call: Call) -> Value:
        match callee.data:
            case Function() as function:
                return self._call_function(function, call)
            case Reader() as reader:
                return self.environment.call_reader(reader, call._replace(name=""))
            case Scope(is_class=True) as defined:
                instance = replace(defined, names={**defined.names, **call.keywords}, is_class=False)
                if "BaseSettings" in defined.external_bases:
                    with self._enter():
                        self.environment.file = defined.file
                        self.environment.read_settings_fields(instance, call.keywords)
                if "__init__" in instance.names:
                    self.call(self._get_attribute(Value(instance), "__init__"), call)
                return Value(instance)
            case Unknown(name):
                return self._call_library(call._replace(name=name)).with_reads(callee.reads)
            case _:
                return UNKNOWN

    def _call_library(self, call: Call) -> Value:
        name, first = call.name.rpartition(".")[2], call.find_argument(0) or UNKNOWN
        if (result := self.environment.call(call)) is not None:
            return result
        if is_field_declaration(call):
            return Value(call)
        if name in {"SettingsConfigDict", "ConfigDict", "AliasChoices"}:
            return Value(list(call.args) or dict(call.keywords))
        if name == "getattr" and len(call.args) > 1 and isinstance(first.data, Scope):
            found = self._get_attribute(first, call.args[1].text)
            return found if found.is_known or found.reads else call.find_argument(2) or UNKNOWN
        if name == "isinstance" and len(call.args) == 2 and is_scalar(first) and not call.args[1].is_known:
            return Value(type(first.data).__name__ == call.args[1].data.name, first.reads)
        return self._call_system(call)

    def _call_system(self, call: Call) -> Value:
        name, first = call.name.rpartition(".")[2], call.find_argument(0) or UNKNOWN
        if call.name in {"os.path.exists", "os.path.isfile"}:
            return Value(self.modules.has_file(first.text))
        if call.name in {"os.getcwd", "pathlib.Path.cwd"}:
            return Value(ROOT / self.modules.root)
        if call.name == "sys.exit" and self._conditions:
            self._raise(self._conditions[-1], Scope(""))
        if name in {"int", "float", "loads"} and first.data is None and first.reads:
            self.environment.fail(first.reads)
        if call.name in {"django.urls.include", "django.conf.urls.include", "importlib.import_module"}:
            self.environment.note_switch(first)
            return Value(self.import_module(first.text) or Unknown())
        if call.name == "split_settings.tools.include":
            self._include_settings(call)
        self.calls.append(call)
        return call_function(call)

    def _include_settings(self, call: Call) -> None:
        for each in call.args:
            self.environment.note_switch(each)
            file = posixpath.join(posixpath.dirname(call.file), each.text)
            if call.file in self.loaded and self.modules.has_file(file):
                self._run(self.modules.parse(file), self.loaded[call.file])

    def _call_function(self, function: Function, call: Call) -> Value:
        if self._call_depth >= _CALL_DEPTH_MAX:
            return Value(reads=call.reads)
        node, scope = function.node, Scope(function.scope.file, outer=function.scope)
        self.uncalled.pop(node, None)
        positional = [each.arg for each in (*node.args.posonlyargs, *node.args.args)]
        defaults = [
            *zip(reversed(positional), reversed(node.args.defaults), strict=False),
            *zip((each.arg for each in node.args.kwonlyargs), node.args.kw_defaults, strict=True),
        ]
        scope.names.update(dict.fromkeys(positional, UNKNOWN))
        scope.names.update({name: self._evaluate(each, function.scope) for name, each in defaults})
        args = [function.receiver, *call.args] if function.receiver else call.args
        scope.names.update(zip(positional, args, strict=False), **call.keywords)
        if node.args.vararg:
            scope.names[node.args.vararg.arg] = Value(list(args[len(positional) :]))
        if node.args.kwarg:
            scope.names[node.args.kwarg.arg] = Value({k: v for k, v in call.keywords.items() if k not in positional})
        self._call_depth += 1
        try:
            with self._enter(condition=frozenset()):
                if isinstance(node, ast.Lambda):
                    return self._evaluate(node.body, scope)
                result = self._run(node.body, scope) or NONE
                return result if result.data is not None or result.reads else UNKNOWN
        finally:
            self._call_depth -= 1


def _is_flask(data: object) -> bool:
    return isinstance(data, Unknown) and data.name.endswith(("Flask()", "Quart()", "current_app"))
