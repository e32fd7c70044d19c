"""`dataclass`, whose classes compile each generated method when it is first used.

The standard decorator compiles all of them at import, which takes about a millisecond for a class. A process
loads up to a hundred such classes before its first message, and never prints or compares most of them.

The standard library still writes every method, so the classes behave alike. A first use reads no file, so it
works after an upgrade in place and without a free file descriptor.
"""

import dataclasses
from functools import partial
from typing import TYPE_CHECKING, Any, Final

_NO_METHODS: Final = {"init": False, "repr": False, "eq": False}
_OPTION_OF: Final = {"__init__": "init", "__repr__": "repr", "__eq__": "eq", "__hash__": "eq"}
"""The option of `dataclass` that generates each method."""

_KNOWN_OPTIONS: Final = frozenset({"frozen", "slots", "kw_only", *_NO_METHODS})


class _DeferredMethod:
    """Stands in for a generated method, and replaces itself with it at the first lookup.

    Threads need no lock: each of them installs an equal method.
    """

    def __init__(self, owner: type, name: str, options: dict[str, bool]) -> None:
        self._owner = owner
        self._name = name
        self._options = options

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        method = self._generate()
        setattr(self._owner, self._name, method)
        return method.__get__(instance, owner)

    def _generate(self) -> Any:
        """Take the method from an empty subclass, which inherits the fields."""
        owner = self._owner
        names = {"__module__": owner.__module__, "__qualname__": owner.__qualname__}
        # Without a docstring, `dataclass` would make one from the signature, and so look up `__init__`.
        subclass = type(owner.__name__, (owner,), names | {"__doc__": "It lends one method."})
        options = self._options | _NO_METHODS | {_OPTION_OF[self._name]: True}
        return vars(dataclasses.dataclass(**options)(subclass))[self._name]


def _declare(cls: type, options: dict[str, bool]) -> Any:
    """Make `cls` a dataclass, and defer its methods unless further rules of `dataclass` apply to it."""
    has_own_methods = _OPTION_OF.keys() & vars(cls).keys()
    has_other_options = options.keys() - _KNOWN_OPTIONS
    if has_own_methods or has_other_options or not cls.__doc__:
        return dataclasses.dataclass(**options)(cls)
    declared: Any = dataclasses.dataclass(**options | _NO_METHODS)(cls)
    for name, option in _OPTION_OF.items():
        if not options.get(option, True):
            continue
        setattr(declared.__dataclass_params__, option, True)  # `pprint` reads these.
        if name == "__hash__" and not options.get("frozen"):
            declared.__hash__ = None
        else:
            setattr(declared, name, _DeferredMethod(declared, name, options))
    return declared


if TYPE_CHECKING:
    from dataclasses import dataclass
else:

    def dataclass(cls: type | None = None, /, **options: bool) -> Any:
        """Declare a class as `dataclasses.dataclass` does."""
        return partial(_declare, options=options) if cls is None else _declare(cls, options)


__all__ = ["dataclass"]
