"""A task as a message: a JSON object. Readers ignore fields that they do not know."""

import json
import math
from datetime import UTC, datetime
from typing import Annotated, Any, Final

import msgspec
from django.conf import settings
from django.utils import timezone

_PRIORITY_MAX: Final = 100
_Moment = Annotated[float, msgspec.Meta(ge=0, le=2**37)]


class MalformedTask(ValueError):
    """No version of the project can run this message."""


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """The body of a message. Times are seconds since 1970."""

    task: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    id: Annotated[str, msgspec.Meta(max_length=64)] | None = None
    priority: Annotated[int, msgspec.Meta(ge=-_PRIORITY_MAX, le=_PRIORITY_MAX)] = 0
    run_after: _Moment | None = None
    dedup_id: Annotated[str, msgspec.Meta(max_length=64)] | None = None
    options: dict[str, Any] | None = None
    """For a worker that has not imported the task's module yet."""

    def shared_id(self, offset: int) -> str | None:
        """Where the duplicates of the message at this offset find its result."""
        return self.dedup_id and f"{self.dedup_id}:{offset}"


def encode(call: Call) -> bytes:
    """Unlike msgspec, `json` keeps NaN, lone surrogates and integers of any size."""
    fields = msgspec.structs.asdict(call)
    for name in ("dedup_id", "options"):
        if fields[name] is None:
            del fields[name]
    return json.dumps(fields, separators=(",", ":")).encode()


def decode(body: bytes) -> Call:
    """Raises: MalformedTask."""
    try:
        return msgspec.convert(json.loads(body), Call)
    except (ValueError, RecursionError) as error:
        raise MalformedTask(f"the message is not a Django task: {error}") from None


def level_of(priority: int, levels: int) -> int:
    """Spread priorities evenly over the levels above and below the one that 0 has to itself.

    So any positive priority overtakes the default, even with two levels.
    """
    middle = (levels - 1) // 2
    if priority >= 0:
        return middle + math.ceil(priority * (levels - 1 - middle) / _PRIORITY_MAX)
    return middle - math.ceil(-priority * middle / _PRIORITY_MAX)


def to_seconds(moment: datetime) -> float:
    """A naive time, which Django allows without `USE_TZ`, is in `TIME_ZONE`."""
    if timezone.is_naive(moment):
        moment = moment.replace(tzinfo=timezone.get_default_timezone())
    return max(moment.timestamp(), 0.0)


def from_seconds(seconds: float) -> datetime:
    moment = datetime.fromtimestamp(seconds, UTC)
    if settings.USE_TZ:
        return moment
    return moment.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)
