"""The balance that opens an analysis adds up, and is the audit's. None of this starts Spark."""

import asyncio
import random

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from attempts_world import rare_cases
from spark_incident_site import analyzed_without_spark
from support.archive_workload import record, save_both
from support.archive_world import archive
from support.server_world import ServerCluster

from raftq.archive.group_writer import IntervalSizes
from raftq.cli.logs.analyze import show
from raftq.sim.backups.copy_sites import MemoryStore
from raftq.spark.analysis.html_report import render_html
from raftq.spark.run import audit


def recorded(root, scenario):
    with ServerCluster("n1", groups=1) as world:
        world.carry_out(lambda client: scenario(client, world))
        world.run(3)
        archive(world, store := MemoryStore(), sizes=IntervalSizes(interval_entries=40))
        return save_both(world, store, root).archive


def shop(seed):
    """A workload with filters, duplicates, schedules, expiry, cancellations, dead letters and purges."""
    draw = random.Random(seed)

    async def scenario(client, _world):
        await client.create_queue("orders", partitions=2, delivery_limit=1, dedup_window=600)
        for kind in ("paid", "sent"):
            await client.subscribe("orders", kind, filter={"type": kind})
        await client.create_queue("raftq-results", retain="log")
        await client.send_many("raftq-results", [b"x"] * 84)
        for step in range(50):
            options = draw.choice([{}, {}, {"delay": 900}, {"ttl": 2}, {"dedup_id": "same"}])
            headers = {"type": draw.choice(["paid", "sent", "other"])}
            receipt = await client.send("orders", b"x", headers=headers, **options)
            subscription = draw.choice(["default", "paid", "sent"])
            if draw.random() < 0.15:
                await client.cancel("orders", receipt, ready=True)
            elif messages := await client.receive("orders", subscription=subscription):
                is_failure = draw.random() < 0.4
                await (client.nack(messages, reject=True) if is_failure else client.ack(messages))
            if step % 20 == 19:
                await draw.choice([client.redrive, client.purge_queue])("orders")
            await asyncio.sleep(0.5)

    return scenario


def check_against_audit(root):
    report = analyzed_without_spark(root)
    audited = [each for each in audit(root, engine="in-process").balance if each.stored]
    assert report.balance
    assert [each.to_map() for each in report.balance] == [each.to_map() for each in audited]
    assert not any(each.unexplained or each.unchecked for each in report.balance)
    return report


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 6))
def test_the_balance_equals_the_audits_and_each_span_begins_where_the_last_ended(tmp_path, seed):
    root = recorded(tmp_path, shop(seed))
    whole = check_against_audit(root)
    assert {"filtered", "repeated"} <= {name for each in whole.balance for name in each.discarded}
    cut = random.Random(seed).uniform(whole.since + 5, whole.until - 8)
    first, second = (
        {(each.queue, each.subscription): each for each in report.balance}
        for report in (analyzed_without_spark(root, **{end: cut}) for end in ("until", "since"))
    )
    assert any(each.waiting_at_start for each in second.values())
    for total in whole.balance:
        before, after = (half[total.queue, total.subscription] for half in (first, second))
        assert (before.unexplained, after.unexplained) == (0, 0)
        assert before.stored + after.stored == total.stored
        assert before.acknowledged + after.acknowledged == total.acknowledged
        assert after.waiting == total.waiting
        # A dead letter that is redriven in the second half comes back.
        assert before.waiting <= after.waiting_at_start <= before.waiting + before.dead


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(1, 4))
def test_the_balance_equals_the_audits_across_moves_and_deleted_queues(tmp_path, seed):
    check_against_audit(record(tmp_path, seed).archive)


def test_the_balance_equals_the_audits_in_rare_cases(tmp_path):
    check_against_audit(recorded(tmp_path, rare_cases))


def test_reports_open_with_it_and_no_internal_log_seems_to_wait(tmp_path, capsys):
    report = analyzed_without_spark(recorded(tmp_path, shop(1)))
    assert next(iter(report.to_map())) == "balance"
    page = render_html(report)
    assert page.index("acknowledged") < page.index("<h2>")
    show(report)
    _, headings, *lines = capsys.readouterr().out.splitlines()
    assert headings.split()[2:7] == ["stored", "acknowledged", "dead", "discarded", "waiting"]
    [log] = [line.split() for line in lines if line.startswith("raftq-results ")]
    assert (log[2], log[6]) == ("84", "-")
