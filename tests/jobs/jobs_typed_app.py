"""An application whose annotations are text, with names that exist only for type checkers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypedDict

from raftq.jobs import Jobs

if TYPE_CHECKING:
    import decimal
    from datetime import date
    from uuid import UUID

    from _typeshed import StrPath

jobs = Jobs(queue_prefix="typed.")


class Priced(TypedDict):
    price: decimal.Decimal


@dataclass
class Invoice:
    order: UUID
    total: decimal.Decimal
    date: date | None = None
    parts: list[Invoice] = field(default_factory=list)


@jobs.task(keep_result=True)
async def double(invoice: Invoice, due: date, folder: StrPath = "") -> Invoice:
    return Invoice(invoice.order, 2 * invoice.total, due.replace(day=1), [invoice])
