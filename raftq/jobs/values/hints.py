"""Evaluates a task's type annotations lazily, one at a time, when an argument or result needs conversion.

`typing.get_type_hints` would fail for a whole function if one name exists only for type checkers.
"""

import ast
import builtins
import inspect
import linecache
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from types import UnionType
from typing import Any, Final, ForwardRef, TypeVar, Union, get_args, get_origin

from raftq.jobs.values.misfits import SEND_PLAIN, Misfit

_QUALIFIERS: Final = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired)


@dataclass(frozen=True, eq=False)
class TypeHint:
    """An annotation, with the function or class that has it, and the values of its type variables."""

    annotation: Any
    owner: Any = None
    variables: Mapping[Any, "TypeHint"] = field(default_factory=dict)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TypeHint) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    @cached_property
    def _identity(self) -> object:
        """What equal hints share, so that a recursive type leads back to a hint that is known."""
        annotation = self.annotation
        if isinstance(annotation, type):
            return annotation
        try:
            hash(annotation)
        except TypeError:
            annotation = id(annotation)
        # Unions are equal in any order, but their order decides how they are read.
        return annotation, repr(annotation), id(self.owner), tuple(self.variables.items())

    @property
    def is_union(self) -> bool:
        return self.origin in (Union, UnionType)

    @property
    def origin(self) -> Any:
        """The annotation without its arguments: `list` for `list[int]`."""
        return get_origin(self.annotation) or self.annotation

    def arguments(self) -> list["TypeHint"]:
        return [self._with(argument) for argument in get_args(self.annotation)]

    def resolved(self) -> "TypeHint":
        """Return the type behind string annotations, aliases and qualifiers such as `Annotated`.

        Raises:
            TypeError: It cannot be evaluated. With `Any` in its place, a worker that lacks an import
                would give its task text for a value.
        """
        annotation, origin = self.annotation, self.origin
        if isinstance(annotation, str):
            try:
                inner = self._with(_evaluate(annotation, self.owner))
            except Exception as error:
                raise Misfit(
                    f"the annotation {annotation!r} cannot be evaluated ({error}); "
                    "import or define its names at the top of its module",
                    SEND_PLAIN,
                    value_free="an annotation cannot be evaluated",
                ) from error
        elif isinstance(annotation, ForwardRef):
            # A TypedDict copies the fields of its bases, which may be in other modules.
            module = sys.modules.get(annotation.__forward_module__ or "")
            is_foreign = module is not None and module is not inspect.getmodule(self.owner)
            owner = module if is_foreign else self.owner
            inner = TypeHint(annotation.__forward_arg__, owner, self.variables)
        elif isinstance(annotation, TypeVar):
            inner = self.variables.get(annotation) or self._with(annotation.__bound__ or Any)
        elif isinstance(annotation, typing.NewType):
            inner = self._with(annotation.__supertype__)
        elif type(origin).__name__ == "TypeAliasType":
            inner = TypeHint(origin.__value__, origin, self._own_variables())
        elif get_origin(annotation) in _QUALIFIERS:
            inner = self.arguments()[0]
        else:
            return self
        return inner.resolved()

    def fields(self) -> dict[str, "TypeHint"]:
        """The annotations in a class and its bases."""
        cls, variables = self.origin, self._own_variables()
        generic_bases = {get_origin(base): base for base in vars(cls).get("__orig_bases__", ())}
        found: dict[str, TypeHint] = {}
        for base in reversed(cls.__bases__):
            found |= TypeHint(generic_bases.get(base, base), cls, variables).fields()
        for name, annotation in _own_annotations(cls).items():
            found[name] = TypeHint(annotation, cls, variables)
        return found

    def _with(self, annotation: Any) -> "TypeHint":
        return TypeHint(annotation, self.owner, self.variables)

    def _own_variables(self) -> dict[Any, "TypeHint"]:
        parameters = getattr(self.origin, "__parameters__", ())
        arguments = [
            self.variables.get(each.annotation, each) if isinstance(each.annotation, TypeVar) else each
            for each in self.arguments()
        ]
        return dict(zip(parameters, arguments, strict=False))


ANY: Final = TypeHint(Any)


@lru_cache(1024)
def _own_annotations(cls: type) -> dict[str, Any]:
    return get_annotations(cls, format=Format.FORWARDREF)


@lru_cache(4096)
def _evaluate(text: str, owner: Any) -> Any:
    """Evaluate a string annotation. The text comes from the application's source, and never from a message."""
    module = getattr(owner, "__globals__", None) or vars(inspect.getmodule(owner) or builtins)
    names = vars(builtins) | module | _local_names(owner)
    code = compile(text, "<annotation>", "eval")
    for name, statement in _imports_for_type_checkers(module.get("__file__", "")):
        if name in code.co_names and name not in module:
            exec(statement, names)  # noqa: S102
    return eval(code, names)  # noqa: S307


def _local_names(owner: Any) -> dict[str, Any]:
    names = {each.__name__: each for each in getattr(owner, "__type_params__", ())}
    if isinstance(owner, type):
        names[owner.__name__] = owner
        names |= {name: each for name, each in vars(owner).items() if isinstance(each, type)}
    return names


@lru_cache(256)
def _imports_for_type_checkers(path: str) -> list[tuple[str, str]]:
    """Each name that a module imports under `if TYPE_CHECKING:`, with a statement for it alone."""
    found: list[tuple[str, str]] = []
    for block in ast.parse("".join(linecache.getlines(path))).body:
        if isinstance(block, ast.If) and ast.unparse(block.test).endswith("TYPE_CHECKING"):
            found += _single_imports(block.body)
    return found


def _single_imports(statements: list[ast.stmt]) -> Iterator[tuple[str, str]]:
    for statement in statements:
        if isinstance(statement, (ast.Import, ast.ImportFrom)):
            for alias in list(statement.names):
                statement.names = [alias]
                yield alias.asname or alias.name.partition(".")[0], ast.unparse(statement)
