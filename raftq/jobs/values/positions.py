"""Keeps track of unset pydantic fields while `translating.py` rewrites a task's value for changed types.

The JSON of the outermost model lists the unset fields of all nested models by their paths. A path changes with
the number of an enum that is a dict key, or with the order of a named tuple, so the list is translated too.
"""

from typing import Any, Final, NamedTuple

from raftq.jobs.values.markers import ChosenUnionMember
from raftq.jobs.values.shapes import ShapeNode

MODELS: Final = frozenset({"model", "RootModel"})


class UnsetFields:
    """The sender's unset fields by path, and the path changes that the translation has found so far."""

    def __init__(self, by_path: dict[str, list[str]]) -> None:
        self._by_path = by_path
        self.steps = {step for path in by_path for step in path.split("/")}
        self.moves: dict[str, str] = {}
        """By the sender's path, the reader's last step to it, where that differs."""

    def translated(self) -> dict[str, list[str]]:
        return {self._moved(path): names for path, names in self._by_path.items()}

    def _moved(self, path: str) -> str:
        if not path:
            return path
        parent, _, step = path.rpartition("/")
        return f"{self._moved(parent)}/{self.moves.get(path, step)}"


class JsonPosition(NamedTuple):
    """The location of a part of the JSON. `path` is the sender's, starting at the model that lists `unset`."""

    is_in_sent_model: bool = False
    is_in_own_model: bool = False
    unset: UnsetFields | None = None
    path: str = ""

    def inside(self, sent: ShapeNode, own: ShapeNode) -> "JsonPosition":
        return self._replace(
            is_in_sent_model=self.is_in_sent_model or sent.kind in MODELS,
            is_in_own_model=self.is_in_own_model or own.kind in MODELS,
        )

    def at(self, step: object, own_step: object = None) -> "JsonPosition":
        """The position of a field or an item. It notes `own_step` if the reader has the part elsewhere."""
        if self.unset is None:
            return self
        path = f"{self.path}/{step}"
        if own_step is not None and own_step != step:
            self.unset.moves[path] = str(own_step)
        return self._replace(path=path)

    def at_key(self, sent_key: Any, sent: ShapeNode, own_key: Any, own: ShapeNode) -> "JsonPosition":
        """Return the position of a dict's value. An enum key is in the path by name or by value, as `str` shows it."""
        own_key = own_key.data if isinstance(own_key, ChosenUnionMember) else own_key
        if self.unset is not None and (step := _full_name(sent_key, sent)) in self.unset.steps:
            return self.at(step, _full_name(own_key, own))
        return self.at(sent_key, own_key)


def _full_name(data: Any, enum: ShapeNode) -> str | None:
    return next((f"{enum.name}.{name}" for name, value in enum.members.items() if value == data), None)
