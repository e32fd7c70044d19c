"""What the comparisons with RabbitMQ share: the manual's promise, their pace, and the search for leftover queues."""

import math
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from amqp.exceptions import NotFound, ResourceLocked
from kombu import Connection
from support.waiting import until

MANUAL = [Path(__file__).resolve().parents[3] / "docs" / part / "celery.md" for part in ("reference", "tasks")]
EXPIRY_FLOOR_SECONDS = 300
SHARED_QUEUES = ("kombu.topology", "kombu.dead-letters", "kombu.revocations")
"""The transport's own, of which an application has one each."""


class Difference(AssertionError):
    """raftq did not do what RabbitMQ did."""


class Pace(NamedTuple):
    """The times of a run, in seconds."""

    pause: float
    """How long RabbitMQ must have been in one state before the next step."""
    patience: float
    """How long raftq may take to reach that state."""
    visibility_timeout: float


FAST = Pace(pause=0, patience=8, visibility_timeout=2)
SLOW = Pace(pause=0.2, patience=40, visibility_timeout=15)


def at_any_pace(compare):
    """Call `compare(pace)`. A difference counts if the same seed also shows one at the slow pace.

    A busy machine can stall for longer than the short visibility timeout, or between two steps of a dead letter.
    """
    try:
        return compare(FAST)
    except Difference as difference:
        print(f"At the fast pace:\n{difference}")
    return compare(SLOW)


def table(heading):
    """The rows of the tables under a heading of the manual, by the text of their first column."""
    text = "".join(page.read_text("utf-8") for page in MANUAL)
    section = text.partition(f"\n## {heading}\n")[2].partition("\n#")[0]
    plain = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", section)
    without_heads = re.sub(r"(?m)^\|.*\n\| ?---.*\n", "", plain)
    return dict(re.findall(r"(?m)^\| (.+?) \| (.+) \|$", without_heads))


def exists(channel, queue):
    try:
        channel.queue_declare(queue, passive=True)
    except NotFound:
        return False
    except ResourceLocked:
        pass
    return True


def expiry_seconds(client, stored_name):
    return client.describe_queue(stored_name).config.get("expires_after_us", 0) / 1e6 or math.inf


def check_leftovers(client, rabbitmq_url, *, permanent, ended, stored_prefix=""):
    """Compare the queues that remain after all connections have closed.

    Args:
        permanent: Queues that must not expire. Any other that does not expire must exist on RabbitMQ too.
        ended: Queues that RabbitMQ has deleted. They may stay for as long as the floor of their expiry.
    """
    stored = [queue.name for queue in client.list_queues()]
    expiries = {name.removeprefix(stored_prefix): expiry_seconds(client, name) for name in stored}
    if doomed := [name for name in permanent if expiries.get(name, 0) != math.inf]:
        raise Difference(f"these queues are permanent on RabbitMQ only: {doomed}")
    leaked = {name: expiries[name] for name in ended if expiries.get(name, 0) > EXPIRY_FLOOR_SECONDS}
    with Connection(rabbitmq_url) as connection:
        for name in expiries.keys() - SHARED_QUEUES:
            if expiries[name] == math.inf and not exists(connection.default_channel, name):
                leaked[name] = math.inf
    if leaked:
        raise Difference(f"these queues stay on raftq only, for so many seconds: {leaked}")


def wait_until(condition, pace):
    """Give the condition time to hold. If it does not, the comparison shows that."""
    with suppress(AssertionError):
        until(condition, seconds=pace.patience)
