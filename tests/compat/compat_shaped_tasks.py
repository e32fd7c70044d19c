"""The typed calls that release 0.7.0 has left waiting."""

import enum
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from compat_readings import id_with_numbers

from raftq.jobs import Jobs

Action = enum.Enum("Action", "DELETE REMIND")
Level = enum.IntEnum("Level", "LOW HIGH")
Rights = enum.Flag("Rights", "READ WRITE")


class Point(NamedTuple):
    x: int
    level: Level


@dataclass
class Upload:
    path: Path
    size: Decimal = 0


class Order(pydantic.BaseModel):
    action: Action = Action.REMIND
    url: pydantic.HttpUrl | None = None
    path: Path | None = None
    at: pydantic.AwareDatetime | None = None
    parts: list["Order"] = []


CASES = [
    (Upload, Upload("text in place of a path")),
    (Action, Action.REMIND),
    (Point, Point(1, Level.HIGH)),
    (dict[Action, set[Rights]], {Action.DELETE: {Rights.READ | Rights.WRITE}}),
    (list[Path | UUID | str], [UUID(int=7), "text"]),
    (datetime, datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin"))),
    (Order, Order(url="https://example.com", path="a", parts=[Order(at=datetime(2030, 1, 2, tzinfo=UTC))])),
]


def declare(jobs, name, annotation):
    @jobs.task(name=name, keep_result=True, key="{value}", dedup_id=id_with_numbers, delivery_limit=1)
    def echo(value: annotation) -> annotation:
        return value

    return echo


def application(url):
    jobs = Jobs(url)
    return jobs, [declare(jobs, f"echo{number}", case[0]) for number, case in enumerate(CASES)]


def send(tasks):
    return [task.enqueue(value) for task, (_, value) in zip(tasks, CASES, strict=True)]


def keys_and_ids(jobs, tasks):
    """Send the calls. Those that were sent before are duplicates, and have the same ids."""
    with jobs.testing() as recorded:
        send(tasks)
    return [[call.key.hex() for call in recorded.calls], [job.id for job in send(tasks)]]


def check_results(tasks):
    assert [job.result(timeout=60) for job in send(tasks)] == [value for _, value in CASES]
