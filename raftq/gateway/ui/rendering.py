"""Renders the dashboard's Jinja templates with every value escaped, and has their filters and URL helpers."""

import html
import re
import time
from datetime import UTC, datetime
from functools import cache, partial
from typing import Any, Final
from urllib.parse import quote, urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined

from raftq.base.filters.text import filter_as_text
from raftq.base.limits import KIB
from raftq.base.redaction import redact
from raftq.base.security.permissions import User, names_subscription
from raftq.base.text.display import RIGHT_TO_LEFT, end_of, escape, is_plain, start_of
from raftq.base.text.quantities import counted, rounded_duration
from raftq.gateway.ui import attention
from raftq.gateway.ui.queue_settings import grouped
from raftq.jobs.calls.flows.overview import holds_plan, listed_arguments
from raftq.jobs.calls.job_messages import call_in, listed_task
from raftq.jobs.calls.job_queues import NO_WORKER_FOR_FLOWS
from raftq.jobs.calls.job_summary import arguments_text, cause_of_letter, job_id_of, labeled_arguments, value_text
from raftq.jobs.calls.log_names import holds_flows

SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}
_PREVIEW_LENGTH: Final = 8 * KIB
_PARAMETER_LENGTH: Final = 16 * KIB
"""Few servers take a longer URL, and a record's writer must not choose the size of a page."""
_SYNTAX: Final = r"""\n\t"'<>\[\]{}|="""
_RIGHT_TO_LEFT_RUN: Final = re.compile(
    rf"(^[^A-Za-z{_SYNTAX}{RIGHT_TO_LEFT}]*[{RIGHT_TO_LEFT}].*"
    rf"|[{RIGHT_TO_LEFT}](?:[^{_SYNTAX}]*[{RIGHT_TO_LEFT}])?(?: ?[0-9]+)?[.!?]*)",
    re.MULTILINE,
)
"""A line that begins from right to left, or such a phrase in another line, such as one string of JSON."""


class _Markup(str):
    """HTML, which Jinja does not escape again."""

    __slots__ = ()

    def __html__(self) -> str:
        return self


def queue_url(name: str, tab: str = "", **query: object) -> str:
    path = f"/ui/queues/{quote(name, safe='')}/{tab}".rstrip("/")
    return f"{path}?{urlencode(query)}" if query else path


def jobs_url(page: str = "", **query: object) -> str:
    """Return the URL of a Jobs page, without parameters that are None. A task's name can have lone surrogates."""
    given = {name: str(value)[:_PARAMETER_LENGTH] for name, value in query.items() if value is not None}
    path = f"/ui/jobs/{page}".rstrip("/")
    return f"{path}?{urlencode(given, safe=':', errors='backslashreplace')}" if given else path


def may_create(user: User) -> bool:
    """Whether the user may create a queue of some name."""
    return user.may("admin") or any(
        each.permission == "manage" and not names_subscription(each.queues) for each in user.grants
    )


def plain(value: object, limit: int = _PREVIEW_LENGTH) -> str:
    """The start of a value, with escapes for what is no text or can mislead. For places that allow no markup."""
    whole = value if isinstance(value, bytes) else str(value)
    return escape(start_of(whole, limit), keep="\n\t") + ("… (truncated)" if len(whole) > limit else "")


def preview(value: object, limit: int = _PREVIEW_LENGTH) -> str:
    """Like `plain`, for an element's content. Text from right to left is isolated, or it would move its neighbors."""
    text = plain(value, limit)
    parts = [text] if text.isascii() else _RIGHT_TO_LEFT_RUN.split(text)
    if len(parts) == 1:
        return text
    escaped = enumerate(map(html.escape, parts))
    return _Markup("".join(f"<bdi>{part}</bdi>" if index % 2 else part for index, part in escaped))


def _sentence(text: str) -> str:
    starts_with_name = "_" in text.partition(" ")[0]
    return (text if starts_with_name else text[:1].upper() + text[1:]) + "." * (not text.endswith("."))


def _split_commands(text: str) -> list[str]:
    """Split text into prose and the `raftq` commands that it quotes, alternately."""
    return re.split("`(raftq [^`]*)`", text)


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{round(value, 1):g}"


def _from_now(timestamp: float) -> str:
    seconds = round(timestamp - time.time())
    return f"in {rounded_duration(seconds)}" if seconds > 0 else f"{rounded_duration(-seconds)} ago"


def _utc(seconds: float) -> str:
    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S.%f}"[:-3] + " UTC"
    except ValueError, OverflowError, OSError:  # Producers choose their own timestamps.
        return f"{seconds:g} s since 1970"


@cache
def _templates(prefix: str) -> Environment:
    def prefixed_queue_url(name: str, tab: str = "", **query: object) -> str:
        return prefix + queue_url(name, tab, **query)

    def prefixed_jobs_url(page: str = "", **query: object) -> str:
        return prefix + jobs_url(page, **query)

    templates = Environment(
        loader=PackageLoader("raftq.gateway.ui"),
        autoescape=True,
        auto_reload=False,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    templates.filters.update(
        plain=plain,
        end_of=end_of,
        preview=preview,
        filter_text=filter_as_text,
        task_name=listed_task,
        call=call_in,  # The task call in a message's body, if any.
        job_id=job_id_of,
        cause=cause_of_letter,
        counted=partial(counted, grouped=True),
        number=_number,
        duration=rounded_duration,
        utc=_utc,
        from_now=_from_now,
        arguments=arguments_text,
        listed_arguments=listed_arguments,
        labeled_arguments=labeled_arguments,
        value=value_text,
        sentence=_sentence,
        redact=redact,
        split_commands=_split_commands,
    )
    templates.tests["subscription_pattern"] = names_subscription
    templates.tests["form_text"] = lambda text: text.isprintable() or is_plain(text)  # A form carries it unchanged.
    templates.tests["flow"] = holds_plan  # A flow is a workflow of jobs, and its plan lists them.
    templates.tests["queue_of_flows"] = holds_flows
    templates.globals.update(
        NO_WORKER_FOR_FLOWS=NO_WORKER_FOR_FLOWS,
        prefix=prefix,
        queue_url=prefixed_queue_url,
        jobs_url=prefixed_jobs_url,
        may_create=may_create,
        grouped=grouped,
        attention=attention,
        PREVIEW_LENGTH=_PREVIEW_LENGTH,
    )
    return templates


def render(page: str, context: dict[str, Any], prefix: str = "") -> str:
    """Render a page's template. `prefix` is the path that comes before /ui in links."""
    text = _templates(prefix).get_template(f"{page}.html").render(context, page=page)
    return text.encode(errors="backslashreplace").decode()  # A response cannot have lone surrogates.
