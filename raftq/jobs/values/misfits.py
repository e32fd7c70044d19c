"""The error for a task's argument or result that cannot pass through JSON, and the advice for each cause."""

from typing import Final

ANNOTATE: Final = (
    "Annotate the parameter or field with the value's own type, or pass plain JSON, such as an object's id"
)
LOAD_IN_TASK: Final = (
    "Secrets, and excluded or private fields, are not sent: pass an id, and load the value in the task"
)
USE_UTC: Final = "Convert it to UTC"
KEEP_UNCHANGED: Final = (
    "A worker builds the value again from its JSON, so its serializers, validators and constructor "
    "must leave it as it is: correct them, or pass plain JSON"
)
MAKE_VALID: Final = (
    "A worker validates the value again from its JSON: give it fields that the annotated class "
    "accepts, or pass plain JSON"
)
TELL_APART: Final = (
    "Name the value's own class in the annotation. If a union already does, its members have the same "
    "JSON: give each class a Literal field, or use separate parameters"
)
CONVERT: Final = "Convert it to a dataclass, a model or plain JSON, or pass an object's id"
FLATTEN: Final = "Pass a flatter value, without cycles"
SEND_PLAIN: Final = "Plain JSON needs no annotation"
UNDESCRIBED: Final = "its classes have changed, and max_message_bytes has left no room to describe the old ones"


class Misfit(TypeError, ValueError):
    """A value, its JSON and its annotation do not match. `advice` tells the sender what to do.

    `problem` may quote values. An encrypted task's error has only `value_free` in its place.
    """

    def __init__(self, problem: str, advice: str = ANNOTATE, *, value_free: str = "") -> None:
        super().__init__(problem)
        self.advice = advice
        self.value_free = value_free


def unsupported(cls: type) -> Misfit:
    advice = LOAD_IN_TASK if is_secret(cls) else CONVERT
    problem = f"JSON cannot hold a value of the type {cls.__name__}"
    return Misfit(problem, advice, value_free=problem)


def is_secret(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def advice_for(error: Exception) -> str:
    """Return what the sender can do about an error. An unknown error comes from the application's validators."""
    if isinstance(error, Misfit):
        return error.advice
    return FLATTEN if isinstance(error, RecursionError) else MAKE_VALID
