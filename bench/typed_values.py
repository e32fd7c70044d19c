"""The CPU of a job with 1,000 typed rows, against converting them with pydantic and passing plain JSON."""

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final
from uuid import UUID, uuid4

import pydantic

from raftq.jobs import Jobs

_ROWS: Final = 1000
_PAIRS: Final = 31


@dataclass
class LineDataclass:
    id: UUID
    sku: str
    count: int
    price: Decimal
    at: datetime
    note: str | None = None


class LineModel(pydantic.BaseModel):
    id: UUID
    sku: str
    count: int
    price: Decimal
    at: datetime
    note: str | None = None


def cpu_millis(jobs: Jobs, enqueue: Callable[[], object]) -> float:
    with jobs.testing() as recorded:
        began = time.process_time()
        enqueue()
        recorded.drain()
        return (time.process_time() - began) * 1000


def compare(cls: Any) -> None:
    jobs = Jobs()
    adapter = pydantic.TypeAdapter(list[cls])
    lines = [cls(id=uuid4(), sku="abc", count=3, price=Decimal("1.50"), at=datetime.now(UTC)) for _ in range(_ROWS)]

    @jobs.task(name="typed")
    def typed(rows: list[cls]) -> int:
        return len(rows)

    @jobs.task(name="by_hand")
    def by_hand(rows: Any) -> int:
        return len(adapter.validate_python(rows))

    typed_millis = []
    ratios = []
    for _ in range(_PAIRS):
        typed_millis.append(cpu_millis(jobs, lambda: typed.enqueue(lines)))
        hand_millis = cpu_millis(jobs, lambda: by_hand.enqueue(adapter.dump_python(lines, mode="json")))
        ratios.append(typed_millis[-1] / hand_millis)
    print(
        f"{cls.__name__}: {statistics.median(typed_millis):.0f} ms, "
        f"{statistics.median(ratios):.1f} times the conversion by hand"
    )


if __name__ == "__main__":
    compare(LineDataclass)
    compare(LineModel)
