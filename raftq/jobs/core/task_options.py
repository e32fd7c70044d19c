"""The options of one task, and the keys and dedup ids that they give its calls.

`Jobs` and the Django backend both describe a task by a `DeclaredTask`. Its `key` and `dedup_id` are templates:
a format string over the arguments, such as "order-{order_id}", or a function of them.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from inspect import Parameter
from typing import Any, Final, Self
from uuid import UUID

from raftq.base.limits import MAX_DELIVERY_LIMIT, SECOND
from raftq.base.queue_options import OPTIONS
from raftq.base.text.parsing import check_names, duration_us, shown, text_bytes
from raftq.client.internal.own_sends import check_send
from raftq.errors import InvalidArgument, InvalidCall
from raftq.jobs.calls.format import Call, scoped_dedup_id
from raftq.jobs.core.binding import TaskParameters, parameters_of
from raftq.jobs.core.id_templates import arguments_in, field_values, numbered_values, template_id
from raftq.jobs.values.templates import numbered_enum
from raftq.jobs.values.value_free import value_free_text, with_value_free

log = logging.getLogger("raftq.jobs")

_TEMPLATE_ERRORS: Final = (LookupError, AttributeError, TypeError, ValueError)
_TEMPLATES: Final = ("key", "dedup_id")
_WORKER_OPTIONS: Final = ("delivery_limit", "backoff", "max_handling_time")


class UnsafeTemplate(InvalidCall):
    """A template could give this call the key or the id of another."""


@dataclass(frozen=True, kw_only=True)
class TaskOptions:
    """A task's templates, retry policy and time limits. None leaves an option to the worker and the queue."""

    key: Any = None
    dedup_id: Any = None
    delivery_limit: int | None = None
    backoff: float | None = None
    max_handling_time: float | None = None
    soft_time_limit: float | None = None

    @classmethod
    def read(cls, given: Mapping[str, Any]) -> Self:
        """Validate the options, and convert durations to seconds. Raises: InvalidArgument."""
        check_names(given, TaskOptions)
        values = {name: value for name, value in given.items() if value is not None}
        for name, value in values.items():
            if name in _TEMPLATES:
                arguments_in(value, name)
            elif name != "delivery_limit":
                bounded_like = "max_handling_time" if name == "soft_time_limit" else name
                high_us = OPTIONS[bounded_like].values.high
                values[name] = duration_us(value, name, high_us=high_us) / SECOND
            elif type(value) is not int or not 1 <= value <= MAX_DELIVERY_LIMIT:
                raise InvalidArgument(f"{name} is 1 to {MAX_DELIVERY_LIMIT}, not {shown(value)}")
        if values.get("max_handling_time") == 0:
            raise InvalidArgument("max_handling_time is above 0 seconds, or None for the worker's")
        if values.get("soft_time_limit") == 0:
            raise InvalidArgument("soft_time_limit is above 0 seconds, or None for no limit")
        if values.get("soft_time_limit", 0) >= values.get("max_handling_time", math.inf):
            raise InvalidArgument("soft_time_limit is below max_handling_time, so that the task has time to clean up")
        return cls(**values)

    def for_worker(self) -> dict[str, Any]:
        """Return the options that are sent with each call; see `sent_options`."""
        values = {name: getattr(self, name) for name in _WORKER_OPTIONS}
        return {name: value for name, value in values.items() if value is not None}


def sent_options(call: Call) -> dict[str, Any]:
    """The options that the sender of a call knew, for `TaskOptions.read`."""
    return {name: (call.options or {}).get(name) for name in _WORKER_OPTIONS}


@dataclass(frozen=True, kw_only=True, eq=False)
class DeclaredTask:
    """A task, whichever API has declared it. `queue_name` has no prefix."""

    name: str
    function: Callable[..., Any]
    queue_name: str
    options: TaskOptions
    is_async: bool
    priority: int = 0
    takes_context: bool = False
    """Whether the worker passes a context as the first argument, which is then not part of the call."""

    @property
    def needs_dedup_window(self) -> bool:
        return self.options.dedup_id is not None

    @property
    def parameters(self) -> TaskParameters:
        return parameters_of(self.function, takes_context=self.takes_context)

    def call_with(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Call:
        """Return a call of this task, with the names of its arguments."""
        names, others = self.parameters.sent_names(len(args), tuple(kwargs))
        return Call(task=self.name, args=list(args), kwargs=kwargs, argument_names=names, other_parameters=others)

    def check_templates(self) -> None:
        """Refuse a template that names an argument which the task does not take. Raises: InvalidArgument."""
        for name in _TEMPLATES:
            self._check_template(getattr(self.options, name), name)

    def _check_template(self, template: object, name: str) -> None:
        for field in arguments_in(template, name):
            known = self.parameters.by_name
            takes_any = any(each.kind is Parameter.VAR_KEYWORD for each in known.values())
            if field.isidentifier() and field not in known and not takes_any:
                raise InvalidArgument(f"{name} names {field!r}, which is no argument of the task")

    def key(self, template: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes | None:
        """The key of one call. Raises: InvalidArgument."""
        if template is None:
            return None
        key = self._render(template, "key", args, kwargs)
        try:
            check_send(key=key)
        except InvalidArgument as error:
            with_value_free(error, str(error))  # It has only the limit.
            raise
        return key

    def dedup_id(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
        """The dedup id of one call. Raises: InvalidArgument."""
        value = self._render(self.options.dedup_id, "dedup_id", args, kwargs)
        if value is None:
            return None
        return scoped_dedup_id(value, queue_name=self.queue_name, task_name=self.name)

    def _render(self, template: Any, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes | None:
        if template is None:
            return None
        value = template
        try:
            if callable(template):
                value = template(*args, **kwargs)
                if name != "key":
                    self._refuse_numbered_enums(name, [value])
            elif arguments_in(template, name):
                value = self._fill(template, name, args, kwargs)
            elif isinstance(template, str):
                value = template.format()
        except UnsafeTemplate:
            raise
        except _TEMPLATE_ERRORS as error:
            refusal = InvalidArgument(f"{name} does not fit the arguments: {error!r}")
            named = ", ".join(arguments_in(template, name)) or "the arguments"
            value_free = f"the {name} of {self.name} does not fit {named}"
            raise with_value_free(refusal, f"{value_free}: {value_free_text(error)}") from error
        try:
            return key_bytes(value, name)
        except InvalidArgument as error:
            value_free = f"the {name} of {self.name} must be Unicode text"
            with_value_free(error, f"{value_free}, not this {type(value).__name__}")
            raise

    def _fill(self, template: str, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | bytes | None:
        """Fill in a format string. An id that is missing is None."""
        values = self._values(template, name, args, kwargs)
        arguments = [*args, *kwargs.values()]
        fill = partial(self._format, numbered=numbered_values(values), named=values, arguments=arguments)
        if name == "key":  # Programs and other tasks name a key by its text, and sharing one drops no call.
            return fill(template)
        fields = field_values(template, values)
        self._refuse_numbered_enums(name, fields)
        if self._is_missing(template, name, fields):
            return None
        return fill(template) if len(fields) == 1 else template_id(template, fill, name)

    def _refuse_numbered_enums(self, name: str, values: Sequence[Any]) -> None:
        """Keep a member's number out of an id: a deploy can give it to another member, whose calls would be dropped."""
        if enum := next(filter(None, map(numbered_enum, values)), None):
            problem = (
                f"the {name} of {self.name} has a member of {enum.__name__} as its number, which a deploy can give to "
                'another member. Use its `.name`, as in "{action.name}", or its `.value` if the numbers never change'
            )
            raise with_value_free(UnsafeTemplate(problem), problem)

    def _is_missing(self, template: str, name: str, fields: Sequence[Any]) -> bool:
        """Return whether every field of an id is None. The text "None" would make duplicates of different calls.

        Raises: UnsafeTemplate if only some are.
        """
        are_none = [value is None for value in fields]
        if any(are_none) and not all(are_none):
            problem = (
                f"the {name} of {self.name}, {template!r}, has None in some fields, so different calls could be "
                "dropped as duplicates. Give those a value, or use a function that returns the id, or None for no id"
            )
            raise with_value_free(UnsafeTemplate(problem), problem)
        return all(are_none)

    def _values(self, template: str, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments that a template names. Raises: TypeError, UnsafeTemplate."""
        fields = arguments_in(template, name)
        values = self.parameters.values(fields, args, kwargs)
        if values is None:
            problem = (
                f"the {name} of {self.name} names {', '.join(fields)}, but the task's decorator could move "
                "this call's positional arguments to other parameters. Pass them by keyword"
            )
            raise with_value_free(UnsafeTemplate(problem), problem)
        return values

    def _format(self, template: str, numbered: list[Any], named: dict[str, Any], arguments: list[Any]) -> str:
        """Fill in a template for a call with these arguments."""
        del arguments
        return template.format(*numbered, **named)


def key_bytes(value: object, name: str) -> bytes | None:
    """Text, bytes, a whole number or a UUID as a key; None if it is empty. Raises: InvalidArgument."""
    if value is None or isinstance(value, bytes):
        return value or None
    return text_bytes(str(value) if isinstance(value, (int, UUID)) else value, name) or None
