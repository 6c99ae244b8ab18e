"""Parses a template into a syntax tree, which ``template_language`` evaluates."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec import Struct

from swarmbus.kit.model.syntax.lazy_pattern import compile_lazily

NESTING_MAX = 64
DIGITS_MAX = 100
BLOCKS = frozenset({"if", "range", "with"})

_TOKEN = compile_lazily(
    r"\s*(?:(?P<field>(?:\$\w*)?(?:\.\w+)+|\$\w*|\.)"
    r'|(?P<text>"(?:[^"\\\n]|\\.)*"|`[^`]*`)'
    r"|(?P<number>-?\d+)|(?P<word>\w+)|(?P<sign>[()|]))"
)
_ACTION = compile_lazily(r"\{\{.*?\}\}", re.DOTALL)
_ACTION_BODY = compile_lazily(r"""(?:[^"`}]+|"[^"\\]*(?:\\.[^"\\]*)*"|`[^`]*`|\}(?!\}))*""", re.DOTALL)
_MEMBER = compile_lazily(r"(?:\.\w+)+")
_DECLARED = compile_lazily(r"(?:(\$\w+)\s*,\s*)?(\$\w+)\s*(:?=)\s*")


class Position(NamedTuple):
    """The position at which a ``{{…}}`` action starts. Lines and columns count from 1."""

    line: int
    column: int


class BadTemplate(ValueError):
    """A template can't be parsed or expanded."""

    def __init__(self, reason: str, location: Position | None = None, hint: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.location = location or Position(1, 1)
        self.hint = hint


class TemplateTooLarge(BadTemplate):
    """A template exceeds one of the size limits in its ``Budget``."""


class Budget:
    """Size limits for a group of templates, in characters. Each method raises TemplateTooLarge at its limit.

    - ``code_max`` limits the ``{{…}}`` actions that are parsed, including their braces.
    - ``output_max`` limits the expanded texts.
    - ``work_max`` limits the values that functions return or compare, which cost time and memory even if nothing is
      printed.

    ``subject`` names the group in error messages.
    """

    def __init__(
        self,
        subject: str = "templates",
        *,
        code_max: int = sys.maxsize,
        output_max: int = sys.maxsize,
        work_max: int = sys.maxsize,
    ) -> None:
        self._subject = subject
        self._code_max, self._output_max, self._work_max = code_max, output_max, work_max
        self.code = self.output = self.work = 0

    def charge_action_size(self, size: int, location: Position) -> None:
        self.code += size
        if self.code > self._code_max:
            reason = f"{self._subject} may contain at most {self._code_max:,} characters of template actions"
            raise TemplateTooLarge(reason, location)

    def charge_output_size(self, size: int, location: Position | None) -> None:
        self.output += size
        if self.output > self._output_max:
            raise TemplateTooLarge(f"{self._subject} may expand to at most {self._output_max:,} characters", location)

    def charge_evaluation_cost(self, size: int, location: Position) -> None:
        self.work += size
        if self.work > self._work_max:
            raise TemplateTooLarge(f"{self._subject} may process at most {self._work_max:,} characters", location)


def split_literal_text(text: str) -> list[str]:
    """Return the texts before, between, and after the actions of a template, without parsing the actions."""
    parts, position = [], 0
    while (start := text.find("{{", position)) >= 0 and (end := text.find("}}", start + 2)) >= 0:
        parts.append(text[position:start])
        position = end + 2
    return [*parts, text[position:]]


def find_action_at_position(text: str, location: Position) -> str:
    """Return the action at this position, with its braces, or an empty string if it isn't closed.

    The surrounding text is omitted because it may be secret.
    """
    found = _ACTION.match("\n".join(text.split("\n")[location.line - 1 :]), location.column - 1)
    return "" if found is None else found[0]


def parse_template(text: str, budget: Budget) -> tuple[Node, ...]:
    """Parse a template into its syntax tree. Raises BadTemplate."""
    return _SyntaxTreeBuilder(list(_split_segments(text, budget))).parse()


def find_template_calls(nodes: Iterable[Node]) -> Iterator[Call]:
    """Yield all calls in a template, including those in branches that may never be evaluated."""
    for node in nodes:
        match node:
            case Action(expression=expression):
                yield from _find_expression_calls(expression)
            case Block(expression=expression, then=then, otherwise=otherwise):
                yield from _find_expression_calls(expression)
                yield from find_template_calls((*then, *otherwise))
            case str():
                pass


def _find_expression_calls(expression: Expression) -> Iterator[Call]:
    match expression:
        case Call(arguments=arguments):
            yield expression
            for argument in arguments:
                yield from _find_expression_calls(argument)
        case Member(of=owner):
            yield from _find_expression_calls(owner)
        case Literal():
            pass


# -- segments: plain text and actions


class _Segment(Struct, frozen=True):
    text: str
    is_action: bool
    place: Position


def _split_segments(text: str, budget: Budget) -> Iterator[_Segment]:
    position, line, trim = 0, 1, False
    previous_start, last_newline = 0, -1
    while (start := text.find("{{", position)) >= 0:
        before = text[position:start]
        line += before.count("\n")
        previous_start, last_newline = start, max(last_newline, text.rfind("\n", previous_start, start))
        location = Position(line, start - last_newline)
        end = _end_of_action(text, start + 2, location)
        budget.charge_action_size(end + 2 - start, location)
        action = text[start + 2 : end]
        yield _Segment(
            _trim_whitespace(before, left=trim, right=action.startswith("- ")), is_action=False, place=location
        )
        trim = action.endswith(" -")
        yield _Segment(action.removeprefix("- ").removesuffix(" -").strip(), is_action=True, place=location)
        line += action.count("\n")
        position = end + 2
    yield _Segment(_trim_whitespace(text[position:], left=trim, right=False), is_action=False, place=Position(line, 1))


def _trim_whitespace(text: str, *, left: bool, right: bool) -> str:
    if left:
        text = text.lstrip()
    return text.rstrip() if right else text


def _end_of_action(text: str, start: int, location: Position) -> int:
    """Return the position of an action's closing braces, ignoring any braces in quoted text."""
    body = _ACTION_BODY.match(text, start)
    if body is None or not text.startswith("}}", body.end()):
        raise BadTemplate("a template action is not closed with }}", location)
    return body.end()


# -- blocks -----------------------------------------------------------------------------------------------------------


class Action(Struct, frozen=True):
    expression: Expression
    place: Position
    variable: str = ""
    """The variable that the value is assigned to. If set, the value isn't printed."""
    is_new: bool = False


class Block(Struct, frozen=True):
    keyword: str
    variables: tuple[str, ...]
    expression: Expression
    place: Position
    then: tuple[Node, ...]
    otherwise: tuple[Node, ...]


Node = str | Action | Block


class _SyntaxTreeBuilder:
    """Builds the syntax tree from segments."""

    def __init__(self, segments: list[_Segment]) -> None:
        self._segments = segments
        self._next = 0
        self._depth = 0

    def parse(self) -> tuple[Node, ...]:
        nodes, stop = self._parse_until_stop()
        if stop is not None:
            raise BadTemplate(f"{{{{{stop.text}}}}} without an if", stop.place)
        return nodes

    def _parse_until_stop(self) -> tuple[tuple[Node, ...], _Segment | None]:
        """Parse segments until the next ``else`` or ``end`` action, or until the end of the template."""
        nodes: list[Node] = []
        while self._next < len(self._segments):
            segment = self._segments[self._next]
            self._next += 1
            if not segment.is_action:
                nodes.append(segment.text)
                continue
            if segment.text.startswith("/*") and segment.text.endswith("*/"):
                continue
            keyword = re.split(r"\W", segment.text, maxsplit=1)[0]
            if keyword in {"end", "else"}:
                return tuple(nodes), segment
            nodes.append(
                self._parse_block(segment, keyword, segment.text) if keyword in BLOCKS else _parse_action(segment)
            )
        return tuple(nodes), None

    def _parse_block(self, opened: _Segment, keyword: str, text: str) -> Block:
        self._depth += 1
        if self._depth > NESTING_MAX:
            raise BadTemplate(f"more than {NESTING_MAX} nested {keyword} blocks", opened.place)
        variables, expression = _parse_declaration(text.removeprefix(keyword), opened.place)
        then, stop = self._parse_until_stop()
        otherwise: tuple[Node, ...] = ()
        again = None if stop is None else re.fullmatch(r"else\s+((if|with)\b.*)", stop.text, re.DOTALL)
        if stop is not None and again is not None:
            otherwise = (self._parse_block(stop, again[2], again[1]),)
        elif stop is not None and stop.text == "else":
            otherwise, stop = self._parse_until_stop()
            if stop is None or stop.text != "end":
                raise BadTemplate("the template's else block has no matching end", opened.place)
        elif stop is None or stop.text != "end":
            raise BadTemplate(
                f"{'an' if keyword == 'if' else 'a'} {keyword} block in the template has no matching end", opened.place
            )
        self._depth -= 1
        return Block(keyword, variables, expression, opened.place, then, otherwise)


def _parse_action(segment: _Segment) -> Action:
    declared = _DECLARED.match(segment.text)
    if declared is None:
        return Action(_parse_expression(segment.text, segment.place), segment.place)
    if declared[1]:
        raise BadTemplate("in a template, only range can declare two variables", segment.place)
    value = _parse_expression(segment.text[declared.end() :], segment.place)
    return Action(value, segment.place, variable=declared[2], is_new=declared[3] == ":=")


def _parse_declaration(text: str, location: Position) -> tuple[tuple[str, ...], Expression]:
    """Parse the text after a block's keyword: an expression, with optional variables for its value."""
    declared = _DECLARED.match(text.strip())
    if declared is None:
        return (), _parse_expression(text, location)
    return tuple(filter(None, declared.groups()[:2])), _parse_expression(text.strip()[declared.end() :], location)


# -- expressions ------------------------------------------------------------------------------------------------------


class Literal(Struct, frozen=True):
    value: object


class Call(Struct, frozen=True):
    name: str
    """A function name, or a field name with its leading dot."""
    arguments: tuple[Expression, ...]


class Member(Struct, frozen=True):
    of: Expression
    field: str


Expression = Literal | Call | Member


def _parse_expression(text: str, location: Position) -> Expression:
    return _ExpressionParser(_tokenize_action(text, location), text, location).parse()


class _ExpressionParser:
    """Parses the tokens of one action."""

    def __init__(self, tokens: list[tuple[str, str]], text: str, location: Position) -> None:
        self._tokens = tokens
        self._text = text
        self._location = location
        self._next = 0
        self._depth = 0
        self._pipes = 0

    def parse(self) -> Expression:
        found = self._parse_pipeline()
        if self._peek_token() is not None:
            raise self._syntax_error()
        return found

    def _parse_pipeline(self) -> Expression:
        self._depth += 1
        if self._depth > NESTING_MAX:
            raise self._syntax_error()
        found = self._parse_command()
        while self._peek_token() == ("sign", "|"):
            self._next += 1
            self._pipes += 1  # Limit pipes, because each one nests the earlier commands a level deeper.
            if self._pipes > NESTING_MAX:
                raise BadTemplate(f"more than {NESTING_MAX} pipes in one template action", self._location)
            function = self._parse_command()
            if not isinstance(function, Call):
                raise self._syntax_error()
            found = Call(function.name, (*function.arguments, found))
        self._depth -= 1
        return found

    def _parse_command(self) -> Expression:
        first = self._parse_operand()
        arguments: list[Expression] = []
        while (token := self._peek_token()) is not None and token not in {("sign", "|"), ("sign", ")")}:
            arguments.append(self._parse_operand())
        if not arguments:
            return first
        if not isinstance(first, Call) or first.arguments:
            raise self._syntax_error()
        return Call(first.name, tuple(arguments))

    def _parse_operand(self) -> Expression:
        match self._pop_token():
            case ("text", text):
                return Literal(text)
            case ("number", digits) if len(digits) <= DIGITS_MAX:
                return Literal(int(digits))
            case ("word", "true" | "false" as literal):
                return Literal(literal == "true")
            case (("field" | "word"), name):
                return Call(name, ())
            case ("sign", "("):
                found = self._parse_pipeline()
                if self._pop_token() != ("sign", ")"):
                    raise self._syntax_error()
                member = self._peek_token()
                if member is None or member[0] != "member":
                    return found
                self._next += 1
                return Member(found, member[1])
            case _:
                raise self._syntax_error()

    def _peek_token(self) -> tuple[str, str] | None:
        return self._tokens[self._next] if self._next < len(self._tokens) else None

    def _pop_token(self) -> tuple[str, str] | None:
        token = self._peek_token()
        self._next += 1
        return token

    def _syntax_error(self) -> BadTemplate:
        return BadTemplate(f"cannot read {{{{{self._text}}}}}", self._location)


def _tokenize_action(action: str, location: Position) -> list[tuple[str, str]]:
    tokens: list[tuple[str, str]] = []
    position = 0
    action = action.strip()
    while position < len(action):
        member = _MEMBER.match(action, position) if tokens and tokens[-1] == ("sign", ")") else None
        if member is not None:
            tokens.append(("member", member[0]))
            position = member.end()
            continue
        match = _TOKEN.match(action, position)
        if match is None or match.lastgroup is None:
            raise BadTemplate(f"cannot read {{{{{action}}}}}", location)
        kind, token = match.lastgroup, match[match.lastgroup]
        tokens.append((kind, _unquote_string(token, location) if kind == "text" else token))
        position = match.end()
    return tokens


def _unquote_string(token: str, location: Position) -> str:
    if token.startswith("`"):
        return token[1:-1]
    try:
        return str(json.loads(token)).encode().decode()  # Encoding rejects lone surrogates, which can't be sent.
    except ValueError:
        raise BadTemplate(f"cannot parse the template string {token}", location) from None
