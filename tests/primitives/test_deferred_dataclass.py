"""Goal: a class with deferred methods behaves as the standard library's dataclass does.

Method: the same classes are declared with both decorators, and each use comes first in a fresh class.
"""

import copy
import dataclasses
import inspect
import itertools
import pprint
from dataclasses import KW_ONLY, InitVar, field
from types import FunctionType

import pytest

from raftq import deferred_dataclass

NAMES = ("frozen", "slots", "kw_only", "eq", "repr")
OPTIONS = [
    *(dict(zip(NAMES, each, strict=True)) for each in itertools.product([False, True], repeat=5)),
    {},
    {"order": True},
    {"unsafe_hash": True},
]


def order(decorate):
    @decorate
    class Order:
        """It has each kind of field."""

        number: int
        factor: InitVar[int] = 1
        items: tuple = field(default_factory=tuple)
        _: KW_ONLY
        secret: str = field(default="hidden", repr=False, compare=False)
        total: int = field(default=0, init=False)

        def __post_init__(self, factor):
            object.__setattr__(self, "total", self.number * factor)

    return Order


def inheriting(decorate):
    @decorate
    class Rush(order(decorate)):
        """It adds a field."""

        hours: int = 2

    return Rush


def with_own_methods(decorate):
    @decorate
    class Named:  # noqa: PLW1641 - the decorator decides on the hash.
        """It prints and compares itself."""

        number: int

        def __repr__(self):
            return "named"

        def __eq__(self, other):
            return True

    return Named


def undocumented(decorate):
    @decorate
    class Bare:
        number: int

    return Bare


def plain_subclass(decorate):
    return type("Plain", (order(decorate),), {})


def shown(value, text):
    return text.replace(hex(id(value)), "")


USES = [
    lambda cls: dataclasses.asdict(cls(number=3)),
    lambda cls: cls(),
    lambda cls: dataclasses.astuple(cls(3, 2)),
    lambda cls: shown(value := cls(number=3), repr(value)),
    lambda cls: shown(value := cls(number=3), pprint.pformat(value, width=10)),
    lambda cls: (cls(number=3) == cls(number=3), cls(number=3) != cls(number=4)),
    lambda cls: cls(number=3) < cls(number=4),
    lambda cls: len({cls(number=3), cls(number=3), cls(number=4)}),
    lambda cls: setattr(cls(number=3), "number", 4),
    lambda cls: dataclasses.asdict(copy.deepcopy(cls(number=3))),
    lambda cls: dataclasses.asdict(dataclasses.replace(cls(number=3), number=4)),
    lambda cls: (str(inspect.signature(cls)), cls.__doc__, cls.__match_args__),
    lambda cls: repr(cls.__dataclass_params__),
]


def outcome(use, cls):
    try:
        return use(cls)
    except (TypeError, AttributeError) as error:
        return repr(error)


@pytest.mark.parametrize(
    "declare", [order, inheriting, plain_subclass, with_own_methods, undocumented]
)
def test_it_behaves_as_a_standard_dataclass(declare):
    for options in OPTIONS:
        standard = declare(dataclasses.dataclass(**options))
        for number, use in enumerate(USES):
            deferred = declare(deferred_dataclass.dataclass(**options))
            expected = outcome(use, standard)
            assert [outcome(use, deferred), outcome(use, deferred)] == [expected] * 2, (
                options,
                number,
            )


def test_only_the_methods_that_were_used_are_compiled():
    cls = order(deferred_dataclass.dataclass)

    def compiled():
        names = ("__init__", "__repr__", "__eq__")
        return [name for name in names if isinstance(vars(cls)[name], FunctionType)]

    assert compiled() == []
    assert cls(3).total == 3
    assert compiled() == ["__init__"]
