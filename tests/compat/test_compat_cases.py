"""The data in `cases-*.tar.xz` opens whole with no option set.

That is each release's ledger and receipts, the survivors of three clusters, and states that only one release made.
"""

import asyncio
import json
import pickle
import sys
import time
from contextlib import ExitStack, closing, contextmanager

import compat_aged
import compat_shaped_tasks
import compat_singles
import compat_split as split
import compat_survivors as survivors
import compat_unique_tasks
import pytest
from compat_archive import LEDGER_BODIES, log_levels, soon_after, unpack
from compat_processes import (
    EIGHTH,
    FIFTH,
    FIRST,
    FOURTH,
    HERE,
    RELEASES,
    SECOND,
    SEVENTH,
    THIRD,
    WAIT_SECONDS,
    since,
    wait_for,
)
from compat_receipts import contents
from compat_site import PASSWORD, command, drain, gateway, numbered, settle, sqs
from eventsourcing.persistence import IntegrityError, StoredEvent
from eventsourcing.utils import Environment
from support.promotion_world import CUT
from support.waiting import until, until_async

import raftq
from raftq.base.env.entropy import RealEntropy
from raftq.base.env.network import RealNetwork
from raftq.base.limits import LOWEST_LIVE_LEVEL
from raftq.contrib.eventsourcing import Factory
from raftq.embedded import Node
from raftq.embedded.address import free_addresses
from raftq.sim.checks.copied_queue import CopyCheck, Record


def notes_of(commit, root):
    """Unpacks the release's cases. Returns the time of each, and what its user has kept."""
    unpack(HERE / f"cases-{commit}.tar.xz", root)
    return json.loads((root / "notes.json").read_text())


@contextmanager
def opened(notes, data, **options):
    """Yields a node and its client. Afterwards, all its logs must be at the lowest live level."""
    with soon_after(notes), Node(data=data, **options) as node, node.client(timeout=WAIT_SECONDS) as client:
        node.ready()
        yield node, client
        until(lambda: log_levels(node) == {LOWEST_LIVE_LEVEL})


def audit(*arguments, **options):
    pytest.importorskip("pyspark", reason="needs the spark extra")
    [report] = command("", "audit", *arguments, "--engine", "in-process", **options)
    return report


def restricted(now, released):
    """`now` without the fields that were added after the release."""
    if isinstance(now, dict) and isinstance(released, dict):
        return {key: restricted(now[key], released[key]) for key in now if key in released}
    return now


@pytest.mark.parametrize("commit", RELEASES)
def test_pickled_receipts_load_with_all_their_fields(commit, tmp_path):
    notes_of(commit, tmp_path)
    pairs = pickle.loads((tmp_path / "receipts.pickle").read_bytes())
    loaded = [pickle.loads(data) for data, _ in pairs]
    for value, (_, released) in zip(loaded, pairs, strict=True):
        assert restricted(contents(value), released) == released
    kinds = {raftq.Receipt, raftq.Receipts, raftq.DeliveryReceipt}
    if commit != FIRST:
        kinds |= {raftq.FederatedReceipt, raftq.FederatedReceipts}
    assert set(map(type, loaded)) == kinds


@pytest.mark.parametrize("commit", since(SECOND))
def test_a_ledger_is_continued_and_audited(commit, tmp_path):
    notes = notes_of(commit, tmp_path)["ledger"]
    data, ledger = tmp_path / "ledger/node", tmp_path / "ledger/ledger"
    with opened(notes, data) as (node, _), node.client(ledger=ledger) as client:
        client.send("orders", b"new")
    report = audit(data, "--ledger", ledger)
    assert report["verdict"] == "passed", report
    [figures] = [each["figures"] for each in report["audits"] if each["name"] == "acknowledged"]
    assert figures["bodies_compared"] == len(LEDGER_BODIES) + 2


@pytest.mark.cluster
@pytest.mark.parametrize("commit", [FIRST, *since(EIGHTH)])
def test_the_surviving_majority_of_three_nodes_has_every_message(commit, tmp_path):
    async def consume(client, queue, count):
        bodies = []
        while len(bodies) < count:
            messages = await client.receive(queue, max_messages=count, wait=WAIT_SECONDS)
            await client.ack(messages)
            bodies += [each.body for each in messages]
        assert not await client.receive(queue)
        return bodies

    async def check():
        leader, follower = (survivors.member(root, notes[role]) for role in ("leader", "follower"))
        try:
            await asyncio.gather(follower.start(), leader.start())
            async with raftq.AsyncClient(follower.url, timeout=WAIT_SECONDS) as client:
                # Only the former leader can win an election, so its tail is committed.
                expected = [*survivors.EVERYWHERE, *survivors.MISSED, survivors.TAIL]
                assert await consume(client, "orders", len(expected)) == expected
                assert await consume(client, "late", len(survivors.MISSED)) == survivors.MISSED
            # A follower applies the rise after its leader has.
            await until_async(lambda: log_levels(leader) == log_levels(follower) == {LOWEST_LIVE_LEVEL})
        finally:
            await asyncio.gather(follower.stop(), leader.stop())

    notes_of(commit, tmp_path)
    root = tmp_path / "survivors"
    notes = json.loads((root / "notes.json").read_text())
    assert len([*root.glob("n?")]) == 2
    for body in survivors.TAIL, survivors.MISSED[0]:
        holders = {each.parts[-3] for each in root.glob("*/group-1/*.log") if body in each.read_bytes()}
        assert holders == {notes["leader"]}
    with soon_after(notes), survivors.private_ports():
        asyncio.run(check())


@pytest.mark.cluster
@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
def test_a_single_node_of_0_8_0_grows_to_three(tmp_path):
    def member(name):
        seeds = [f"{each}={host}:{peers.port}" for each, host in hosts.items()]
        data = tmp_path / ("ledger/node" if name == "n1" else name)
        return Node(name, data=data, listen=f"{hosts[name]}:{clients.port}", seeds=seeds)

    def survives_the_first(client):
        return all(group["quorum"] for group in client.cluster.what_if("n1")["groups"])

    hosts = {"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"}
    clients, peers = asyncio.run(free_addresses(RealNetwork(), RealEntropy(), 2))
    with soon_after(notes_of(EIGHTH, tmp_path)["ledger"]), ExitStack() as stack:
        _, third = (stack.enter_context(member(name)) for name in ("n2", "n3"))
        with member("n1") as first, first.client(timeout=WAIT_SECONDS) as client:
            third.ready(seconds=WAIT_SECONDS)
            wait_for("three replicas", lambda: survives_the_first(client))
        with third.client(timeout=WAIT_SECONDS) as client:
            assert sorted(drain(client, "orders", len(LEDGER_BODIES) + 1)) == sorted([*LEDGER_BODIES, b"single"])


def test_what_a_user_of_0_2_0_held_counts_against_new_limits(tmp_path):
    def send(name):
        with client.producer("old", name=name) as producer:
            producer.send(b"x")

    notes = notes_of(SECOND, tmp_path)["tenant"]
    with opened(notes, tmp_path / "tenant", admin_password=PASSWORD) as (_, client):
        client.set_quota("admin", queues=1, producers=1)
        client.create_queue("new")
        assert [queue.creator for queue in client.list_queues()] == [None, "admin"]
        send("first")
        with pytest.raises(raftq.Throttled):
            send("second")


def test_a_retry_of_an_sqs_send_to_0_3_0_is_found_after_a_change_of_scope(tmp_path):
    notes = notes_of(THIRD, tmp_path)["scopes"]
    with opened(notes, tmp_path / "scopes") as (node, _), gateway(node.url) as endpoint:
        sqs(endpoint, "SetQueueAttributes", QueueUrl="q.fifo", Attributes={"DeduplicationScope": "messageGroup"})
        fields = {"MessageGroupId": "a", "MessageDeduplicationId": "0", "MessageBody": "a0"}
        assert sqs(endpoint, "SendMessage", QueueUrl="q.fifo", **fields) == notes["kept"]


def test_subscriptions_that_0_4_0_made_in_some_partitions_are_completed(tmp_path):
    notes = notes_of(FOURTH, tmp_path)["subscriptions"]
    with opened(notes, tmp_path / "subscriptions") as (_, client):
        client.subscribe("q", "partial")
        depths = {name: each.depth for name, each in client.describe_queue("q").subscriptions.items()}
    assert depths == {"default": 60, "lasting": 60, "partial": 59}


def test_the_packed_entries_of_0_4_0_go_and_their_messages_stay(tmp_path):
    def have_patches_gone():
        compat_singles.run(node.url, split.churn, "jobs", 20)
        return not any(each.exists() for each in patches)

    notes = notes_of(FOURTH, tmp_path)["packed"]
    patches = [*tmp_path.glob("packed/*/patch-*.log")]
    assert patches
    with compat_aged.small_files(), opened(notes, tmp_path / "packed") as (node, client):
        wait_for("the patches to go", have_patches_gone)
        assert [each.body for each in client.reader("events", follow=False)] == numbered(range(60))
        client.redrive("jobs")
        assert drain(client, "jobs", 1) == [b"old"]


def test_the_whole_batches_that_0_5_0_has_kept_are_split(tmp_path):
    def keeps_a_settled_job():
        try:
            return any(compat_singles.DROPPED[0] in each.read_bytes() for each in data.glob("*/*.kept"))
        except FileNotFoundError:  # A merge is at work.
            return True

    def has_split():
        compat_singles.run(node.url, split.churn, "filler", 20)
        return not keeps_a_settled_job()

    notes, data = notes_of(FIFTH, tmp_path)["whole_batches"], tmp_path / "whole_batches"
    assert keeps_a_settled_job()
    with compat_aged.small_files(), opened(notes, data) as (node, _):
        wait_for("split batches", has_split)
        compat_singles.run(node.url, split.check_log, "events")
        compat_singles.run(node.url, split.consume_letters, "jobs")


def test_a_log_that_0_5_0_has_promoted_beyond_its_cut_has_one_history(tmp_path):
    """The standby had copied all these messages, but its last generation ended at `CUT`."""

    async def check(client):
        copy = CopyCheck(client, "orders", committed, ends=[CUT])
        await copy.check()
        await copy.write(b"cancelled")
        await copy.check()

    sent = [(b"a", b"placed"), (b"b", b"placed"), (b"a", b"paid")]
    sent += [(b"a", b"shipped"), (b"c", b"placed"), (b"b", b"shipped"), (b"c", b"shipped")]
    committed = [Record(0, offset, key, body) for offset, (key, body) in enumerate(sent)]
    with opened(notes_of(FIFTH, tmp_path)["promoted"], tmp_path / "promoted") as (node, _):
        compat_singles.run(node.url, check)


def test_an_aggregate_that_0_5_0_has_saved_out_of_order_is_paged_and_continued(tmp_path):
    def save(version):
        recorder.insert_events([StoredEvent("order", version, "topic", b"")])

    def page(**selection):
        return [each.originator_version for each in recorder.select_events("order", **selection)]

    with (
        opened(notes_of(FIFTH, tmp_path)["event_store"], tmp_path / "event_store") as (node, _),
        closing(Factory(Environment("Shop", {"RAFTQ_URL": node.url}))) as factory,
    ):
        recorder = factory.application_recorder()
        assert page() == sorted([1, 55, *range(2, 101, 2)])
        with pytest.raises(IntegrityError):
            save(100)
        save(101)
        assert page(limit=2) == [1, 2]
        assert page(gt=54, limit=2) == [55, 56]
        assert page(lte=56, desc=True, limit=2) == [56, 55]


def test_an_archive_of_0_5_0_with_an_outdated_head_is_continued_and_chained(tmp_path):
    pytest.importorskip("pyspark", reason="needs the spark extra")
    from raftq.spark.run import audit as audit_archive

    def evidence():
        return {path: path.read_bytes() for path in archive.glob("log-*/*")}

    notes, archive = notes_of(FIFTH, tmp_path)["heads"], tmp_path / "heads/archive"
    before = audit_archive(archive)
    assert (before.verdict, before.messages, before.digest) == ("passed", 300, None)
    (tmp_path / "heads/first-head").replace(archive / "archive/head")
    assert "archive/head is older than" in audit_archive(archive).coverage.missing[0]
    old_files = evidence()
    with opened(notes, tmp_path / "heads/node") as (node, _):
        [continued] = command(node.url, "archive", archive)
    assert continued["gaps"] == 0
    after = audit_archive(archive)
    assert (after.verdict, after.messages, after.is_whole) == ("passed", 300, True)
    assert evidence().items() > old_files.items()
    assert audit_archive(archive, extends=after.digest).verdict == "passed"
    next(archive.glob("log-1/00000001*.entries")).write_bytes(b"altered")
    assert audit_archive(archive, extends=after.digest).verdict == "failed"


def test_the_keys_that_0_7_0_has_not_reached_are_delivered(tmp_path):
    """One is behind 70,000 delayed messages, and an urgent one behind ordinary keys that were scanned."""
    with opened(notes_of(SEVENTH, tmp_path)["stalled"], tmp_path / "stalled") as (_, client):
        assert drain(client, "stalled", 1) == [b"ready"]
        assert client.describe_queue("stalled").delayed == 70_000
        assert settle(client, "mixed", 1) == [b"urgent"]
        assert drain(client, "mixed", 49) == numbered(range(1, 50))


def test_the_typed_calls_of_0_7_0_keep_their_keys_and_ids_and_run(tmp_path):
    notes = notes_of(SEVENTH, tmp_path)["shaped"]
    with opened(notes, tmp_path / "shaped") as (node, _):
        jobs, tasks = compat_shaped_tasks.application(node.url)
        with closing(jobs):
            assert compat_shaped_tasks.keys_and_ids(jobs, tasks) == notes["kept"]
            jobs.worker(burst=True).run()
            compat_shaped_tasks.check_results(tasks)


def test_the_unique_jobs_of_0_7_0_are_shared_by_the_calls_that_suit_them(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)  # Senders compare due times with it.
    notes = notes_of(SEVENTH, tmp_path)["unique"]
    with opened(notes, tmp_path / "unique") as (node, _):
        app = compat_unique_tasks.Application(node.url)
        with closing(app.jobs):
            assert app.enqueue_all("bob") == notes["kept"]
            next_week = app.sync.using(delay="7d").enqueue("bob later")
            now = app.sync.enqueue("bob later")
            urgent = app.total.using(priority=90).enqueue("bob")
            planned = app.sync.using(deliver_at=time.time() + 3600).enqueue("bob")
            assert {next_week.id, now.id, urgent.id, planned.id}.isdisjoint(notes["kept"])
            app.jobs.worker(burst=True).run()
            for job_id in *notes["kept"][:3], now.id, urgent.id:
                assert app.jobs.get(job_id).status().state == "acked"
            assert planned.status().state == "delayed"
