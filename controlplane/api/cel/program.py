"""An implementation of CEL, the expression language of Kubernetes.

An expression is compiled once and evaluated many times.

    rule = compile_expression("self.low <= self.high", {"self": DYN}, BOOL)
    rule.evaluate({"self": {"low": 1, "high": 2}}, Steps(STEPS_MAX))

The cost of an evaluation is limited in steps (``kube.regex``). Otherwise a user who may create definitions could write
``self.all(a, self.all(b, ...))``, and the replica could not answer other requests in the meantime. This is why no
library is used; see ``docs/internals/dependencies.md``.

``syntax`` parses the text. This module checks the types in the syntax tree (``types``) and converts the tree to Python
functions that call each other (``evaluation``). ``functions`` describes where the functions for expressions are
defined.

Unlike Google's implementation, this one constructs only the named types of ``objects``. Like Kubernetes, it
offers ``cel.bind`` only to the selectors of devices.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.api.cel.authorizer import AUTHORIZER
from controlplane.api.cel.evaluation import (
    LOOPS,
    PLAIN_TYPES,
    PLAINLY,
    Frame,
    Loop,
    Run,
    as_optional,
    call,
    decide,
    direct,
    field_of,
    has,
    item_of,
    map_key,
    optional_item,
    optional_item_at,
    plainly,
    truth,
)
from controlplane.api.cel.functions import Function
from controlplane.api.cel.kubernetes import KUBERNETES
from controlplane.api.cel.library import LIBRARY, is_regex
from controlplane.api.cel.objects import ConstructedObject, field_type, is_constructible
from controlplane.api.cel.operators import OPERATORS, duration, timestamp
from controlplane.api.cel.syntax import (
    Call,
    CelError,
    CelFault,
    Construction,
    Index,
    ListOf,
    Literal,
    MapOf,
    Name,
    Node,
    Select,
    parse,
)
from controlplane.api.cel.types import (
    BOOL,
    BYTES,
    DOUBLE,
    DYN,
    INT,
    NULL,
    STRING,
    EvaluationError,
    ObjectType,
    Optional,
    Type,
    TypeBindings,
    TypeOf,
    list_of,
    map_of,
    type_name,
)
from controlplane.kube.regex import Steps, TooManyStepsError

__all__ = ["STEPS_MAX", "CelError", "EvaluationError", "Program", "TooManyStepsError", "compile_expression"]

#: Budget for evaluating an expression, and for compiling one. It takes about a tenth of a second.
STEPS_MAX: Final = 200_000
_CHAR_STEPS: Final = 10


@dataclass(frozen=True, slots=True)
class Program:
    """A compiled expression. ``uses`` contains the names of its variables."""

    text: str
    type: Type
    uses: frozenset[str]
    _places: Mapping[str, int]
    _size: int
    _steps: int
    _run: Run

    def evaluate(self, variables: Mapping[str, Any], steps: Steps) -> Any:
        """Return the value of the expression.

        Raises:
            EvaluationError: the expression has no value for these variables.
            TooManyStepsError: the evaluation costs more than ``steps``.
        """
        steps.spend(self._steps)
        frame: Frame = [None] * self._size
        frame[0] = steps
        for name in self.uses:
            frame[self._places[name]] = variables[name]
        try:
            return self._run(frame)
        except RecursionError as error:
            raise TooManyStepsError from error


def compile_expression(
    text: str,
    variables: Mapping[str, Type],
    wanted: Type | None = None,
    steps: Steps | None = None,
    *,
    constructs: bool = False,
    binds: bool = False,
) -> Program:
    """Parse and check an expression.

    Args:
        variables: types of the variables that the expression can use.
        wanted: the required type of the result.
        steps: the budget for the compilation.
        constructs: whether the expression can construct the objects of a mutation.
        binds: whether the expression can use ``cel.bind``.

    Raises:
        CelError: the expression is invalid, or its compilation takes too long. The message contains errors and
            positions.
    """
    steps = steps or Steps(STEPS_MAX)
    checker = _Checker(variables, steps, constructs=constructs, binds=binds)
    try:
        steps.spend(len(text) * _CHAR_STEPS)
        found = checker.check(parse(text))
    except TooManyStepsError as error:
        why = "the expression takes too long to check: shorten it, or its regular expressions"
        raise CelError(text[:40], [CelFault(0, why)]) from error
    except RecursionError as error:
        raise CelError(text[:40], [CelFault(0, "expression recursion limit exceeded")]) from error
    if checker.faults:
        raise CelError(text, sorted(checker.faults, key=lambda fault: fault.at))
    kind = checker.known(found.type)
    if wanted is not None and kind not in (wanted, DYN):
        raise CelError(text, [CelFault(0, f"must evaluate to {wanted}, not {kind}")])
    places = {name: at for at, name in enumerate(variables, 1)}
    return Program(text, kind, frozenset(checker.uses), places, checker.size, 4 + found.parts // 2, found.run)


#: All functions with their overloads.
_FUNCTIONS: Final[dict[str, list[Function]]] = {}
for _declared in (OPERATORS, LIBRARY, KUBERNETES, AUTHORIZER):
    for _name, _ways in _declared.items():
        _FUNCTIONS.setdefault(_name, []).extend(_ways)

#: Kubernetes has no name ``dyn``, but earlier releases have accepted it in rules that are now stored.
_TYPE_NAMES: Final = frozenset(
    {
        *("bool", "bytes", "double", "dyn", "int", "list", "map", "null_type", "optional_type"),
        *("string", "type", "uint", "google.protobuf.Duration", "google.protobuf.Timestamp"),
    }
)
_KEY_TYPES: Final = frozenset({"bool", "dyn", "int", "string", "uint"})
_GENERIC: Final = {"list": (DYN,), "map": (DYN, DYN)}


# -- type checks ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Part:
    """The compiled form of a node: its type, the function that evaluates it, and the number of nodes in it."""

    type: Type
    run: Run
    parts: int = 1


def _never(frame: Frame) -> Any:
    """Stand in for an invalid node. This is never called, because the expression is refused."""
    raise EvaluationError("this expression was refused")


def _plain_ways(functions: list[Function], given: tuple[Type, ...]) -> list[Function]:
    """Return the overloads for arguments of plain types or ``dyn``. This is a fast path for most calls.

    The result is either complete or empty.
    """
    names = [one.name for one in given]
    if "dyn" not in names:
        return [one for one in functions if one.takes == given]
    if not PLAIN_TYPES.issuperset(name for name in names if name != "dyn"):
        return []
    return [
        one
        for one in functions
        if len(one.takes) == len(names)
        and all(name == "dyn" or wanted.name in (name, "A") for wanted, name in zip(one.takes, names, strict=True))
    ]


_FAULTY: Final = _Part(DYN, _never)
_LITERALS: Final = {"bool": BOOL, "bytes": BYTES, "double": DOUBLE, "int": INT, "null_type": NULL, "string": STRING}
#: Literal arguments of these functions are checked at compile time.
_CHECKED_TEXTS: Final[Mapping[str, Callable[[str], object]]] = {"duration": duration, "timestamp": timestamp}


class _Checker(TypeBindings):
    """Checks the types in a syntax tree, collects errors, and builds the functions that evaluate the expression."""

    def __init__(self, variables: Mapping[str, Type], steps: Steps, *, constructs: bool, binds: bool) -> None:
        super().__init__()
        self._constructs = constructs
        self._binds = binds
        self._steps = steps
        #: Whether the literals that are being checked may mix types, as in the arguments of ``format``.
        self._may_mix = False
        self.faults: list[CelFault] = []
        self.uses: set[str] = set()
        self.size = len(variables) + 1
        self._given = variables
        self._scope = {name: (at, kind) for at, (name, kind) in enumerate(variables.items(), 1)}

    def check(self, node: Node) -> _Part:
        match node:
            case Literal(_, value):
                return _Part(_LITERALS.get(type_name(value), Type("uint")), lambda frame: value)
            case Name():
                return self._name(node)
            case Select():
                return self._select(node)
            case Index():
                return self._index(node)
            case ListOf():
                return self._list(node)
            case MapOf():
                return self._map(node)
            case Construction():
                return self._construction(node)
            case Call():
                return self._call(node)
        raise TypeError(node)

    def _fault(self, at: int, message: str) -> _Part:
        self.faults.append(CelFault(at, message))
        return _FAULTY

    def _undeclared(self, at: int, name: str) -> _Part:
        return self._fault(at, f"undeclared reference to '{name}' (in container '')")

    # -- fields and items -------------------------------------------------------------------------------------------

    def _name(self, node: Name) -> _Part:
        name = node.name
        if name in self._scope:
            place, kind = self._scope[name]
            if place <= len(self._given):
                self.uses.add(name)
            return _Part(kind, lambda frame: frame[place])
        if name in _TYPE_NAMES:
            return self._type_named(name)
        return self._undeclared(node.at, name)

    def _type_named(self, name: str) -> _Part:
        value = TypeOf(name)
        return _Part(Type("type", (Type(name, _GENERIC.get(name, ())),)), lambda frame: value)

    def _select(self, node: Select) -> _Part:
        if (path := self._path(node)) in _TYPE_NAMES:
            return self._type_named(path)
        if isinstance(node.of, Name) and (path := f"{node.of.name}.{node.field}") in self._scope:
            return self._name(Name(node.at, path))
        of = self.check(node.of)
        found = self._field(node, of)
        if found is None:
            return _FAULTY
        kind, key = found
        is_optional = self.known(of.type).name == "optional_type"
        run = partial(optional_item if node.optional or is_optional else field_of, of.run, key)
        if (node.optional or is_optional) and kind.name != "optional_type":
            kind = Type("optional_type", (kind,))
        return _Part(kind, run, of.parts + 1)

    def _field(self, node: Select, of: _Part) -> tuple[Type, str] | None:
        """Return the type of a field, and its name in the value."""
        kind, name = self.known(of.type), node.field
        if kind.name == "optional_type":
            kind = kind.of[0]
        if is_constructible(kind) and (field := field_type(kind, name)) is not None:
            return field, name
        if isinstance(kind, ObjectType):
            field = kind.field(name)
            if field is not None:
                return field, kind.keys.get(name, name)
            self._fault(node.at, f"undefined field '{name}'")
            return None
        if kind.name == "map":
            return kind.of[1], name
        if kind == DYN:
            return DYN, name
        self._fault(node.at, f"type '{kind}' does not support field selection")
        return None

    def _index(self, node: Index) -> _Part:
        of, key = self.check(node.of), self.check(node.key)
        kind, key_type = self.known(of.type), self.known(key.type)
        is_optional = kind.name == "optional_type"
        inner = kind.of[0] if is_optional else kind
        wanted, gives = {"list": (INT, inner.of[:1]), "map": (inner.of and inner.of[0], inner.of[1:])}.get(
            inner.name, (None, ())
        )
        if inner == DYN:
            gives = (DYN,)
        elif not wanted or not self.fits((wanted,), (key_type,)):
            return self._fault(node.at, f"found no matching overload for '_[_]' applied to '({kind}, {key_type})'")
        run: Run = partial(item_of, of.run, key.run)
        if is_optional or node.optional:
            run = partial(optional_item_at, of.run, key.run)
            gives = (Type("optional_type", gives),)
        return _Part(gives[0], run, of.parts + key.parts + 1)

    # -- literals ---------------------------------------------------------------------------------------------------

    def _alike(self, nodes: list[Node], parts: list[_Part], optional: frozenset[int] = frozenset()) -> Type:
        """Return the common type of all nodes. Nodes of other types are errors."""
        kind = self.new()
        for at, (node, part) in enumerate(zip(nodes, parts, strict=True)):
            given = part.type
            if at in optional:
                given = self.new()
                if not self.fits((Type("optional_type", (given,)),), (part.type,)):
                    self._fault(node.at, f"expected type 'optional_type' but found '{self.known(part.type)}'")
                    continue
            if self.fits((kind,), (given,)):
                continue
            if self._may_mix:
                kind = DYN
            else:
                self._fault(node.at, f"expected type '{self.known(kind)}' but found '{self.known(given)}'")
        return kind

    def _list(self, node: ListOf) -> _Part:
        parts = [self.check(item) for item in node.items]
        kind = self._alike(list(node.items), parts, node.optional)
        runs, optional = [part.run for part in parts], node.optional

        def run(frame: Frame) -> list[Any]:
            if not optional:
                return [one(frame) for one in runs]
            found = ((at in optional, one(frame)) for at, one in enumerate(runs))
            return [
                item.value if may_miss else item for may_miss, item in found if not may_miss or as_optional(item).there
            ]

        return _Part(list_of(kind), run, 1 + sum(part.parts for part in parts))

    def _map(self, node: MapOf) -> _Part:
        keys = [self.check(key) for key, _ in node.entries]
        values = [self.check(value) for _, value in node.entries]
        key_type = self._alike([key for key, _ in node.entries], keys)
        if (known := self.known(key_type)).name not in _KEY_TYPES:
            return self._fault(node.at, f"unsupported key type: {known}")
        value_type = self._alike([value for _, value in node.entries], values, node.optional)
        entries = [
            (key.run, value.run, at in node.optional) for at, (key, value) in enumerate(zip(keys, values, strict=True))
        ]

        def run(frame: Frame) -> dict[Any, Any]:
            found: dict[Any, Any] = {}
            for read_key, read, may_miss in entries:
                key, value = map_key(read_key(frame)), read(frame)
                if key in found:
                    raise EvaluationError(f"Failed with repeated key: {key}")
                if not may_miss or as_optional(value).there:
                    found[key] = value.value if may_miss else value
            return found

        return _Part(map_of(key_type, value_type), run, 1 + sum(part.parts for part in (*keys, *values)))

    def _construction(self, node: Construction) -> _Part:
        kind = Type(node.type_name)
        if not self._constructs or not is_constructible(kind):
            return self._undeclared(node.at, node.type_name)
        parts = [self.check(value) for _, value in node.fields]
        fields: dict[str, tuple[Run, bool]] = {}
        for at, ((name, _), part) in enumerate(zip(node.fields, parts, strict=True)):
            wanted, may_miss = field_type(kind, name.name), at in node.optional
            if wanted is None or name.name in fields:
                self._fault(name.at, f"{'undefined' if wanted is None else 'repeated'} field '{name.name}'")
                continue
            wanted = Type("optional_type", (wanted,)) if may_miss else wanted
            if not self.fits((wanted,), (part.type,)):
                given = self.known(part.type)
                self._fault(
                    name.at, f"expected type of field '{name.name}' is '{wanted}' but provided type is '{given}'"
                )
            fields[name.name] = part.run, may_miss

        def run(frame: Frame) -> ConstructedObject:
            made = ConstructedObject(kind)
            for name, (read, may_miss) in fields.items():
                value = read(frame)
                if may_miss and not isinstance(value, Optional):
                    raise EvaluationError(
                        f"cannot initialize optional entry '{name}' from a value that is not optional"
                    )
                if not may_miss or value.there:
                    made[name] = value.value if may_miss else value
            return made

        return _Part(kind, run, 1 + sum(part.parts for part in parts))

    # -- calls ------------------------------------------------------------------------------------------------------

    def _call(self, node: Call) -> _Part:
        macro = _MACROS.get((node.name, len(node.args), node.target is not None))
        if macro is not None:
            return macro(self, node)
        if (
            self._binds
            and (node.name, len(node.args)) == ("bind", 3)
            and node.target
            and self._path(node.target) == "cel"
        ):
            return self._bind(*node.args)
        if node.name in ("_&&_", "_||_"):
            return self._logic(node)
        name, target = node.name, node.target
        if target is not None and (path := self._path(target)) and f"{path}.{name}" in _FUNCTIONS:
            name, target = f"{path}.{name}", None
        known = _FUNCTIONS.get(name, [])
        parts = [] if target is None else [self.check(target)]
        could_mix, self._may_mix = self._may_mix, self._may_mix or name == "format"
        parts += [self.check(one) for one in node.args]
        self._may_mix = could_mix
        if not known:
            return self._undeclared(node.at, name)
        functions = [one for one in known if one.method == (target is not None)]
        return self._overload(node, name, functions, parts, is_method=target is not None)

    def _path(self, node: Node) -> str:
        """Return the dotted name of a node, such as ``a.b``, or an empty string if it starts with a variable."""
        if isinstance(node, Select) and not node.optional:
            before = self._path(node.of)
            return f"{before}.{node.field}" if before else ""
        return node.name if isinstance(node, Name) and node.name not in self._scope else ""

    def _overload(
        self, node: Call, name: str, functions: list[Function], parts: list[_Part], *, is_method: bool
    ) -> _Part:
        """Select the overloads that accept the arguments. If types are unknown, the values select one at run time."""
        given = tuple(part.type for part in parts)
        known = tuple(self.known(one) for one in given)  # before the signature binds open types
        are_plain = all(one.name in PLAIN_TYPES for one in known)
        fitting = _plain_ways(functions, known) if known and (are_plain or name[0] in "_@!-") else []
        gives = None if not fitting else fitting[0].gives if len({one.gives for one in fitting}) == 1 else DYN
        for function in () if fitting else functions:
            *takes, result = self.fresh((*function.takes, function.gives))
            if not self.fits(tuple(takes), given):
                continue
            fitting.append(function)
            gives = result if gives is None or self.known(gives) == self.known(result) else DYN
        if gives is None:
            shown = [str(self.known(one)) for one in given]
            said = f"{shown[0]}.({', '.join(shown[1:])})" if is_method else f"({', '.join(shown)})"
            return self._fault(node.at, f"found no matching overload for '{name}' applied to '{said}'")
        self._check_texts(node, name, parts)
        runs, size = [part.run for part in parts], 1 + sum(part.parts for part in parts)
        if name in PLAINLY and are_plain and known[0] == known[-1]:
            return _Part(gives, plainly(PLAINLY[name], fitting[0].run, *runs), size)
        if name[0] in "_@!-":
            return _Part(gives, direct(fitting[0].run, runs), size)
        return _Part(gives, partial(call, fitting, runs), size)

    def _check_texts(self, node: Call, name: str, parts: list[_Part]) -> None:
        """Check literal patterns, durations and timestamps in the expression."""
        last = node.args[-1] if node.args else None
        if not isinstance(last, Literal) or not isinstance(last.value, str):
            return
        if name == "matches" and not is_regex(last.value, self._steps):
            self._fault(last.at, "invalid matches argument")
        if name in _CHECKED_TEXTS:
            try:
                _CHECKED_TEXTS[name](last.value)
            except EvaluationError:
                self._fault(last.at, f"invalid {name} argument")

    # -- macros -----------------------------------------------------------------------------------------------------

    def _logic(self, node: Call) -> _Part:
        """Compile ``&&`` or ``||``. One term can decide the result even if the evaluation of another fails."""
        parts = [self.check(term) for term in node.args]
        given = tuple(part.type for part in parts)
        if not self.fits((BOOL,) * len(given), given):
            shown = ", ".join(str(self.known(one)) for one in given)
            return self._fault(node.at, f"found no matching overload for '{node.name}' applied to '({shown})'")
        runs = tuple(part.run for part in parts)
        return _Part(BOOL, partial(decide, node.name == "_||_", runs), 1 + sum(part.parts for part in parts))

    def choice(self, node: Call) -> _Part:
        """Compile the conditional operator ``a ? b : c``."""
        when, yes, no = (self.check(one) for one in node.args)
        kind = self.new()
        if not self.fits((BOOL, kind, kind), (when.type, yes.type, no.type)):
            shown = ", ".join(str(self.known(one.type)) for one in (when, yes, no))
            return self._fault(node.at, f"found no matching overload for '_?_:_' applied to '({shown})'")

        def run(frame: Frame) -> Any:
            return yes.run(frame) if truth(when.run(frame)) else no.run(frame)

        return _Part(kind, run, 1 + when.parts + yes.parts + no.parts)

    def has(self, node: Call) -> _Part:
        """Compile the macro ``has(a.b)``."""
        asked = node.args[0]
        if not isinstance(asked, Select):
            return self._fault(asked.at, "invalid argument to has() macro")
        of = self.check(asked.of)
        found = self._field(asked, of)
        return _FAULTY if found is None else _Part(BOOL, partial(has, of.run, found[1]), of.parts + 1)

    def loop(self, node: Call) -> _Part:
        """Compile a macro that iterates over a list or map.

        With one variable, the macro receives the items of a list or the keys of a map. With two variables, it receives
        the index or key and the value.
        """
        assert node.target is not None
        over = self.check(node.target)
        *names, last = node.args
        is_double = node.name.startswith("transform") or (len(names) == 2 and node.name != "map")
        count = 2 if is_double else 1
        terms = [*names[count:], last]
        for name in names[:count]:
            if not isinstance(name, Name):
                return self._fault(name.at, "argument must be a simple name")
        items = self._items(node.target.at, self.known(over.type), is_double=is_double)
        if items is None:
            return _FAULTY
        outer, places = dict(self._scope), []
        for name, kind in zip(names, items, strict=False):
            assert isinstance(name, Name)
            places.append(self.size)
            self._scope[name.name] = (self.size, kind)
            self.size += 1
        parts = [self.check(term) for term in terms]
        self._scope = outer
        made = LOOPS[node.name]
        for term, part in zip(terms, parts, strict=True):
            if (made.asks or term is not last) and not self.fits((BOOL,), (part.type,)):
                self._fault(term.at, f"expected type 'bool' but found '{self.known(part.type)}'")
        size = 1 + sum(part.parts for part in parts)
        when = parts[0].run if len(parts) == 2 else None
        loop = Loop(over.run, tuple(places), when, parts[-1].run, 1 + size // 3)
        return _Part(
            made.gives(items[0], self.known(parts[-1].type), self.known(over.type)),
            partial(made.run, loop),
            size + over.parts,
        )

    def _items(self, at: int, kind: Type, *, is_double: bool) -> tuple[Type, ...] | None:
        """Return the types of the loop variables."""
        if kind == DYN:
            return (DYN, DYN)
        if kind.name == "list":
            return (INT, kind.of[0]) if is_double else kind.of
        if kind.name == "map":
            return kind.of
        self._fault(
            at, f"expression of type '{kind}' cannot be range of a comprehension (must be list, map, or dynamic)"
        )
        return None

    def _bind(self, name: Node, value: Node, term: Node) -> _Part:
        """Compile ``cel.bind(x, value, f(x))``."""
        if not isinstance(name, Name):
            return self._fault(name.at, "cel.bind() variable names must be simple identifiers")
        bound, outer, place = self.check(value), dict(self._scope), self.size
        self._scope[name.name] = (place, bound.type)
        self.size += 1
        part = self.check(term)
        self._scope = outer

        def run(frame: Frame) -> Any:
            frame[place] = bound.run(frame)
            return part.run(frame)

        return _Part(part.type, run, bound.parts + part.parts)

    def optional_map(self, node: Call) -> _Part:
        """Compile ``a.optMap(x, f(x))`` or ``optFlatMap``.

        The expression in ``optFlatMap`` returns an optional value itself.
        """
        assert node.target is not None
        of, (name, term) = self.check(node.target), node.args
        inner = self.new()
        if not isinstance(name, Name):
            return self._fault(name.at, "argument must be a simple name")
        if not self.fits((Type("optional_type", (inner,)),), (of.type,)):
            return self._fault(
                node.at, f"found no matching overload for '{node.name}' applied to '{self.known(of.type)}.()'"
            )
        outer, place = dict(self._scope), self.size
        self._scope[name.name] = (place, inner)
        self.size += 1
        part = self.check(term)
        self._scope = outer
        is_flat = node.name == "optFlatMap"

        def run(frame: Frame) -> Any:
            found = as_optional(of.run(frame))
            if not found.there:
                return found
            frame[place] = found.value
            value = part.run(frame)
            return value if is_flat else Optional(True, value)

        return _Part(part.type if is_flat else Type("optional_type", (part.type,)), run, of.parts + part.parts + 1)


#: (name, number of arguments, whether it is called on a value) -> function that compiles the macro.
_MACROS: Final[dict[tuple[str, int, bool], Callable[[_Checker, Call], _Part]]] = {
    ("has", 1, False): _Checker.has,
    ("_?_:_", 3, False): _Checker.choice,
    ("optMap", 2, True): _Checker.optional_map,
    ("optFlatMap", 2, True): _Checker.optional_map,
    **{(name, 2, True): _Checker.loop for name in ("all", "exists", "exists_one", "filter", "map", "sortBy")},
    **{(name, 3, True): _Checker.loop for name in ("all", "exists", "existsOne", "exists_one", "map")},
    **{
        (name, count, True): _Checker.loop
        for name in ("transformList", "transformMap", "transformMapEntry")
        for count in (3, 4)
    },
}
