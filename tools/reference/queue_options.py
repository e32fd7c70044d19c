"""The options of a queue, from their table."""

from raftq.base.limits import FEATURE_LEVEL, SECOND
from raftq.base.queue_options import GROUPS, OPTIONS, AllowedValues, Option
from raftq.base.retry_defaults import with_defaults
from raftq.base.text.parsing import exact_duration, exact_size
from raftq.broker.queue.config import MAX_LABELS
from reference.page import codes, table, with_generated

_HEADINGS = ("option", "values", "default", "meaning", "level", "mirror", "replay")
_LABELS = (
    "`labels`",
    f"up to {MAX_LABELS} names and values",
    "`None`",
    "Text for your own use.",
    "1",
    "follows",
    "yes",
)


def _values(allowed: AllowedValues) -> str:
    low, high = allowed.low, allowed.high
    match allowed.kind:
        case "duration":
            return f"{exact_duration(low / SECOND)} to {exact_duration(high / SECOND)}"
        case "size":
            return f"up to {exact_size(high)}"
        case "count":
            return f"{low} to {high:,}"
        case "rate":
            return f"1/d to {high:,}/s"
        case "choice":
            return codes(f'"{each}"' for each in allowed.choices)
        case "flag":
            return "`True`, `False`"
        case "queue":
            return "a queue's name"


def _row(option: Option) -> tuple[str, ...]:
    default = with_defaults({}, FEATURE_LEVEL).get(option.name, option.default)
    meaning = option.help
    if option.unset not in ("", "None"):
        meaning += f" `None` means {option.unset.lower()}."
    if option.fixed:
        meaning += " Cannot be changed."
    return (
        f"`{option.name}`",
        _values(option.values),
        f"`{default!r}`".replace("'", '"'),
        meaning,
        str(option.needs.level if option.needs else 1),
        option.mirror,
        "yes" if option.replay else "no",
    )


def render(current: str) -> str:
    """The page."""
    rows = {group: [_row(each) for each in OPTIONS.values() if each.group == group] for group in GROUPS}
    rows["Other"].append(_LABELS)
    return with_generated(current, (f"## {group}\n\n{table(_HEADINGS, rows[group])}" for group in GROUPS))
