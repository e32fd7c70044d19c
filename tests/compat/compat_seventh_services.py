"""Uses what release 0.7.0 added, in the form of `compat_services.py`."""

import enum
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID

import msgspec
import pydantic
from compat_processes import WAIT_SECONDS, wait_for
from compat_site import PASSWORD, refuses, sqs, take

import raftq
from raftq.jobs import Jobs
from raftq.jobs.values.templates import format_typed

PAID = {"type": ["order.*.paid", "refund.#"]}
TYPES = ["order.1.placed", "order.1.paid", "unmatched", "refund"]


def _send_types(client, queue):
    headers = [{"type": each} for each in TYPES]
    client.send_many(queue, [each.encode() for each in TYPES], headers=headers)


def _drain(client, queue, subscription, count):
    """The bodies of a subscription that gets exactly `count` messages."""
    messages = take(client, queue, count, subscription=subscription)
    client.ack(messages)
    assert not client.receive(queue, subscription=subscription), subscription
    return [message.body for message in messages]


def fill_filters(site, name):
    """Leaves a dead letter and ready messages between messages that their filters have passed over."""
    client = site.east
    client.create_queue(name)
    client.subscribe(name, "billing", filter=PAID)
    client.subscribe(name, "shipping", filter={"type": "order.#"})
    client.unsubscribe(name, "default")
    _send_types(client, name)
    client.nack(take(client, name, 1, subscription="billing"), reject=True)


def check_filters(site, name, _):
    client = site.east
    client.subscribe(name, "billing", filter=PAID)  # Another filter would be refused.
    _send_types(client, name)
    assert _drain(client, name, "billing", 3) == [b"refund", b"order.1.paid", b"refund"]
    assert _drain(client, name, "shipping", 4) == [b"order.1.placed", b"order.1.paid"] * 2
    client.redrive(name, subscription="billing")
    assert _drain(client, name, "billing", 1) == [b"order.1.paid"]


def fill_grants(site, name):
    west = site.west
    west.create_queue(name)
    west.create_user(name, PASSWORD)
    for subscription in ("billing", "revoked"):
        west.subscribe(name, subscription)
        west.grant(name, ["receive"], f"{name}~{subscription}")
    west.revoke(name, ["receive"], f"{name}~revoked")
    west.send(name, b"order")


def check_grants(site, name, _):
    with raftq.Client(site.west_url, timeout=60, user=name, password=PASSWORD) as client:
        assert list(client.whoami().grants) == [("receive", f"{name}~billing")]
        assert _drain(client, name, "billing", 1) == [b"order"]
        assert refuses(raftq.AccessDenied, lambda: client.receive(name))
        assert refuses(raftq.AccessDenied, lambda: client.receive(name, subscription="revoked"))


def _return_letters(site, queue):
    source = {"SourceArn": f"arn:aws:sqs:us-east-1:000000000000:{queue}"}

    def is_complete():
        [task] = sqs(site.gateway, "ListMessageMoveTasks", **source)["Results"]
        return task["Status"] == "COMPLETED"

    sqs(site.gateway, "StartMessageMoveTask", **source)
    wait_for("the move task", is_complete)


def fill_returned(site, name):
    """Leaves a letter that has returned to one of two subscriptions, and one in the dead-letter queue."""
    client = site.east
    dead = f"{name}-dead"

    def reject(message):
        message.nack(reject=True)
        wait_for("the dead letter", lambda: client.describe_queue(dead).ready)

    client.create_queue(dead)
    client.create_queue(name, dead_letter_queue=dead, visibility_timeout=3_600)
    client.subscribe(name, "billing")
    client.send_many(name, [b"returned", b"dead"])
    _drain(client, name, "default", 2)
    first, second = take(client, name, 2, subscription="billing")
    reject(first)
    _return_letters(site, dead)
    reject(second)


def check_returned(site, name, _):
    _return_letters(site, f"{name}-dead")
    site.east.send(name, b"new")
    assert _drain(site.east, name, "billing", 3) == [b"returned", b"dead", b"new"]
    assert _drain(site.east, name, "default", 1) == [b"new"]


class Action(enum.Enum):
    REMIND = enum.auto()
    DELETE = enum.auto()


class Line(NamedTuple):
    price: Decimal
    action: Action


class Parcel(msgspec.Struct):
    label: bytes
    transit: timedelta


class Customer(pydantic.BaseModel):
    id: UUID
    action: Action
    language: str = "en"


@dataclass
class Order:
    customer: Customer
    lines: list[Line]
    parcel: Parcel | None
    holidays: frozenset[date]
    reminders: dict[UUID, datetime]


def _order(number):
    return Order(
        customer=Customer(id=UUID(int=number), action=Action.DELETE),
        lines=[Line(Decimal("19.90"), Action.REMIND)],
        parcel=Parcel(b"\xff\0", timedelta(days=2, microseconds=1)),
        holidays=frozenset(date(2030, 12, day) for day in (24, 25, 26)),
        reminders={UUID(int=9): datetime(2030, 1, 31, 12, tzinfo=UTC)},
    )


def _shipment_id(order, action):
    """The id that the stored jobs have. As a template it would be refused, for the members' numbers in the order."""
    return format_typed("{}-{}", [order, action], {})


def _application(url, name):
    """A `Jobs` and its tasks. `calls` lists what they are given."""
    jobs = Jobs(url, queue_prefix=f"{name}.", timeout=WAIT_SECONDS)
    calls = []

    @jobs.task(name="ship", queue="orders", keep_result=True, dedup_id=_shipment_id)
    def ship(order: Order, action: Action) -> Order:
        calls.append((order, action))
        return order

    @jobs.task(name="mark_unpaid", queue="orders")
    def mark_unpaid(line: Line) -> None:
        calls.append(line)

    @jobs.task(name="charge", queue="orders", reject_on=ValueError, on_failure=mark_unpaid)
    def charge(line: Line) -> None:
        raise ValueError(f"cannot charge {line.price}")

    @jobs.task(name="reindex", queue="search", unique="{customer}")
    def reindex(customer: int) -> None:
        calls.append(customer)

    return SimpleNamespace(jobs=jobs, ship=ship, charge=charge, reindex=reindex, calls=calls)


def fill_typed(site, name):
    """Leaves a typed result, and typed jobs that wait. Returns their ids."""
    app = _application(site.east_url, name)
    with closing(app.jobs):
        finished = app.ship.enqueue(_order(1), Action.DELETE)
        app.jobs.worker("orders", burst=True).run()
        waiting = app.ship.enqueue(_order(2), action=Action.REMIND)
        app.charge.enqueue(Line(Decimal("0.10"), Action.DELETE))
        return {"finished": finished.id, "waiting": waiting.id}


def check_typed(site, name, ids):
    app = _application(site.east_url, name)
    with closing(app.jobs):
        assert app.jobs.get(ids["finished"]).result(timeout=WAIT_SECONDS) == _order(1)
        assert app.ship.enqueue(_order(2), Action.REMIND).id == ids["waiting"]
        app.jobs.worker("orders", burst=True, concurrency=1).run()
        expected = [(_order(2), Action.REMIND), Line(Decimal("0.10"), Action.DELETE)]
        assert app.calls == expected, app.calls
        assert app.jobs.get(ids["waiting"]).result(timeout=WAIT_SECONDS) == _order(2)


def fill_unique(site, name):
    """Leaves a unique job that has finished, and one that waits. Returns their ids."""
    app = _application(site.east_url, name)
    with closing(app.jobs):
        finished = app.reindex.enqueue(1)
        app.jobs.worker("search", burst=True).run()
        return {"finished": finished.id, "waiting": app.reindex.enqueue(2).id}


def check_unique(site, name, ids):
    app = _application(site.east_url, name)
    with closing(app.jobs):
        assert app.reindex.enqueue(2).id == ids["waiting"]
        assert app.reindex.enqueue(1).id != ids["finished"]
        app.jobs.worker("search", burst=True, concurrency=1).run()
        assert app.calls == [2, 1], app.calls


SEVENTH_SERVICES = {
    "filters": (fill_filters, check_filters),
    "grants": (fill_grants, check_grants),
    "returned": (fill_returned, check_returned),
    "typed": (fill_typed, check_typed),
    "unique": (fill_unique, check_unique),
}
