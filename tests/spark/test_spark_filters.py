"""A filtered message is no loss to an audit, and no arrival to an analysis."""

import asyncio
import json
from collections import Counter
from contextlib import ExitStack, nullcontext
from types import SimpleNamespace

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from kept_audits import TUNING, rewrite_kept, violations
from support.archive_workload import write_store
from support.archive_world import archive
from support.recordings import run_backwards
from support.server_moves import groups_of, move
from support.server_offline import exported, rows, save
from support.server_world import ServerCluster

from raftq.archive.group_writer import IntervalSizes
from raftq.base import levels
from raftq.base.batch.returned import marker_for
from raftq.base.limits import FEATURE_LEVEL, LOWEST_LIVE_LEVEL
from raftq.base.reserved_names import RETURNED_HEADER
from raftq.broker.queue.producing import filtering
from raftq.copies.backup.create import create
from raftq.copies.backup.repository import BackupRepository
from raftq.copies.stores.opening import open_store
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis import analyze as analyze_module
from raftq.spark.analysis import scans
from raftq.spark.analysis.analyze import analyze
from raftq.spark.analysis.pairing import ATTEMPTS
from raftq.spark.analysis.span_reading import read_periods
from raftq.spark.run import audit_with
from raftq.spark.time_span import TimeSpan

TYPES = ("order.paid", "order.shipped", "noise")
BATCH = 30
SENT = 8 * BATCH
WANTED = SENT // len(TYPES)
LAST = b"<the last wanted message>"


@pytest.fixture(autouse=True)
def _no_jvm(monkeypatch):
    run_backwards(monkeypatch)
    monkeypatch.setattr(analyze_module, "_own_session", lambda _: nullcontext())


async def fill(client, retain):
    """`idle` has no consumer, and wants nothing. The partition moves halfway, and a filter may change at the end."""
    await client.create_queue("orders", partitions=1, retain=retain)
    for name, pattern in ("billing", "*.paid"), ("shipping", "#.shipped"), ("idle", "refund.#"):
        await client.subscribe("orders", name, filter={"type": pattern})
    await client.unsubscribe("orders", "default", force=True)
    for start in range(0, SENT, BATCH):
        offsets = range(start, start + BATCH)
        headers = [{"type": TYPES[offset % 3]} for offset in offsets]
        await client.send_many("orders", [b"%d" % offset for offset in offsets], headers=headers)
        for name in "billing", "shipping":
            while messages := await client.receive("orders", subscription=name, max_messages=BATCH, wait=0):
                await client.ack(messages)
        await asyncio.sleep(10)
        if start == SENT // 2:
            [group] = await groups_of(client, "orders")
            await move(client, "orders", group=3 - group)
    await client.send("orders", LAST, headers={"type": "order.paid"})
    if retain == "log":  # The other run keeps logs of level 7 tested.
        await client.update_subscription("orders", "billing", filter={"type": "noise"})


def has_forgotten_ranges(world):
    machines = [world.group("n1", group).machine for group in (1, 2)]
    return any(
        subscription.filtered_from > BATCH
        for machine in machines
        for queue in machine.queues()
        for partition in machine.partitions_of(queue)
        for subscription in partition.subscriptions.values()
    )


@pytest.fixture(scope="module", params=["until_settled", "log"])
def saved(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("filters")
    ledger = root / "ledger"
    store = MemoryStore()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(filtering, "KEPT_RANGES", 8)
        with ServerCluster("n1", groups=2) as world:
            world.carry_out(lambda client: fill(client, request.param), ledger=ledger, seconds=600)
            assert has_forgotten_ranges(world)
            world.carry_out(lambda client: create(client, BackupRepository(open_store(root / "backup"))))
            archive(world, store, sizes=IntervalSizes(interval_entries=15))
            save(world, root / "data")
        write_store(store, root / "archive")
        yield SimpleNamespace(root=root, ledger=ledger)


def audited(source, ledger, **options):
    report = audit_with(None, source, ledger=ledger, ledger_is_complete=True, **options)
    [figures] = [audit.figures for audit in report.audits if audit.name == "acknowledged"]
    return violations(report), figures


@pytest.mark.parametrize("source", ["data", "backup", "archive"])
def test_an_audit_passes_and_still_finds_a_send_that_is_not_stored(saved, source, tmp_path):
    found, figures = audited(saved.root / source, saved.ledger)
    assert found == []
    assert figures["present"] >= 1
    lines = [json.loads(line) for line in saved.ledger.read_text().splitlines()]
    next(row for row in lines if row.get("base_offset") == SENT)["digest"] ^= 1
    (tmp_path / "ledger").write_text("".join(json.dumps(row) + "\n" for row in lines))
    found, _ = audited(saved.root / source, tmp_path / "ledger")
    assert {finding.audit for finding in found} == {"acknowledged"}


def test_an_audit_does_not_count_filtering_as_discards(saved):
    hours = audit_with(None, saved.root / "archive").activity
    own = [row for row in hours if row["queue_name"] == "orders"]
    assert [sum(row[kind] for row in own) for kind in ("acked", "discarded")] == [2 * WANTED, 0]


def test_events_tell_filtered_from_acked(saved):
    columns = ["event", "subscription", "reason", "offset"]
    events = rows(saved.root / "archive", "events", columns, queue="orders")
    by_type = Counter(
        (TYPES[offset % 3], event, reason)
        for event, name, reason, offset in events
        if name == "billing" and event != "delivered"
    )
    assert by_type == {
        ("order.paid", "acked", None): WANTED,
        ("order.shipped", "discarded", "filtered"): WANTED,
        ("noise", "discarded", "filtered"): WANTED,
    }


def test_an_export_has_the_unmatched_messages_too(saved):
    offsets = [offset for offset, _, _ in exported(saved.root / "archive", "orders")]
    assert offsets == list(range(SENT + 1))


def test_an_analysis_counts_only_wanted_messages(saved, tmp_path):
    with_tables = ("archive", {"tables": tmp_path})
    for source, options in ("data", {}), with_tables, with_tables:
        report = analyze(saved.root / source, queues=["orders"], slo=30, **options).to_map()
        assert report["findings"] == []
        figures = {
            each["subscription"]: (each["messages"], each["waiting"], each["removed"]) for each in report["queues"]
        }
        assert figures == {"billing": (WANTED + 1, 1, 0), "shipping": (WANTED, 0, 0)}
    assert report["intervals_replayed"] == 0


@pytest.mark.parametrize(
    ("marked", "is_foreign", "level"),
    [
        ({}, True, LOWEST_LIVE_LEVEL),
        ({}, True, FEATURE_LEVEL),
        ({"queue": "another"}, False, FEATURE_LEVEL),
        ({"subscription": "deleted"}, False, FEATURE_LEVEL),
        ({"time_us": 1}, False, FEATURE_LEVEL),
    ],
)
def test_letters_that_return_to_another_subscription_make_no_finding(tmp_path, marked, is_foreign, level):
    """Billing asks rarely. With a void marker it does get the letters, and late."""

    async def scenario(client):
        await client.create_queue("orders", partitions=1)
        await client.subscribe("orders", "billing")
        marker = marker_for(**{"subscription": "default", "queue": "orders", "time_us": 10**6} | marked)
        await client.send_many("orders", [b""] * 100, headers={RETURNED_HEADER: marker}, timestamp=1)
        await client.ack(await client.receive("orders", max_messages=100))
        await asyncio.sleep(60)
        await client.send("orders", b"for both")
        await client.ack(await client.receive("orders"))
        messages = await client.receive("orders", subscription="billing", max_messages=200)
        assert len(messages) == expected
        await client.ack(messages)

    expected = 1 if is_foreign else 101
    with ServerCluster("n1", groups=1, max_feature_level=level) as world:
        world.carry_out(scenario, seconds=600)
        save(world, tmp_path)
    report = analyze(tmp_path, queues=["orders"], slo=1).to_map()
    counts = {each["subscription"]: each["messages"] for each in report["queues"]}
    assert counts == {"default": 101, "billing": expected}
    assert bool(report["findings"]) != is_foreign
    if is_foreign:
        options = scans.reader_options(tmp_path, ["orders"], {})
        [periods] = read_periods(None, options, TimeSpan(), ExitStack()).periods.collect()
        attempts = periods.select(ATTEMPTS.names).to_pylist()
        marks = Counter(row["returned_to"] for row in attempts if row["subscription"] == "billing")
        assert marks == ({None: 1} if levels.FOREIGN_DISCARDS.at(level) else {"orders~default": 100, None: 1})


def test_freed_unmatched_messages_are_no_loss_but_a_wanted_one_is(tmp_path):
    async def scenario(client):
        await client.create_queue("orders", partitions=1, audit_retention=0)
        await client.subscribe("orders", "billing", filter={"type": "paid"})
        await client.unsubscribe("orders", "default", force=True)
        await client.send("orders", LAST, headers={"type": "paid"})
        for _ in range(80):
            await client.send("orders", bytes(8_000), headers={"type": "noise"})
            await asyncio.sleep(0.3)

    ledger = tmp_path / "ledger"
    with ServerCluster("n1", groups=1, tuning=TUNING) as world:
        world.carry_out(scenario, ledger=ledger)
        save(world, tmp_path / "data")
    found, figures = audited(tmp_path / "data", ledger)
    assert found == []
    assert figures["present"] < 40
    for directory in tmp_path.glob("data/n*/group-1"):
        rewrite_kept(directory, lambda kept: [[one for one in kept if LAST not in bytes(one.data)]])
    found, figures = audited(tmp_path / "data", ledger)
    assert any("offset 0 of queue" in finding.detail for finding in found)
    assert figures["missing"] == 1
