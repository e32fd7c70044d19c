"""examples/outbox.py on a real PostgreSQL: each committed row has its effect once, in order."""

import asyncio
import importlib.util
import itertools
import json
import math
import os
import re
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path

import psycopg
import pytest
from support.postgres_server import running_postgres
from support.waiting import until, until_async
from support.withheld_quorum import CONTENT, check_waits_for_quorum

import raftq
from raftq.embedded import Cluster
from raftq.embedded.launcher.processes import Processes

pytestmark = [pytest.mark.cluster, pytest.mark.together("postgres")]

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "outbox.py"
spec = importlib.util.spec_from_file_location("outbox", EXAMPLE)
outbox = importlib.util.module_from_spec(spec)
spec.loader.exec_module(outbox)
QUEUE = outbox.QUEUE


@pytest.fixture(scope="module")
def server():
    with running_postgres() as server:
        yield server


@pytest.fixture
def postgres(server, monkeypatch):
    with server.connect() as database:
        database.execute("DROP TABLE IF EXISTS outbox, inbox, payments, postings")
        database.execute(outbox.SCHEMA)
    monkeypatch.setenv("DATABASE_URL", server.url)
    monkeypatch.setattr(outbox, "SEND_SECONDS", 50)
    yield server
    if database := vars(outbox._thread).pop("database", None):
        database.close()


@pytest.fixture
def database(postgres):
    with closing(postgres.connect()) as connection:
        yield connection


async def until_in_thread(condition):
    """Queries block, and the relay needs the loop meanwhile."""
    await until_async(partial(asyncio.to_thread, condition), seconds=120)


class Scenario:
    """One node, and a relay and a handler that the test runs step by step."""

    def __init__(self, postgres, client):
        self.postgres, self.client = postgres, client
        self.turn = outbox.Turn()

    async def relay(self, after_send=None):
        """Relay one batch. `after_send` runs between the send and the delete."""
        client = self.client

        class Interrupted:
            async def send(self, *arguments, **options):
                await client.send(*arguments, **options)
                await after_send()

        connecting = psycopg.AsyncConnection.connect(self.postgres.url, autocommit=True)
        async with await connecting as database:
            return await outbox.relay_batch(database, Interrupted() if after_send else client, QUEUE, self.turn)

    async def handle_all(self):
        """Handle every queued message, and return their amounts."""
        amounts = []
        while (await self.client.describe_queue(QUEUE)).depth:
            for message in await self.client.receive(QUEUE, wait=1):
                outbox.post(message)
                amounts.append(json.loads(message.body)["cents"])
                await message.ack()
        return amounts


@pytest.fixture
def scenario(postgres, tmp_path):
    @asynccontextmanager
    async def start(**options):
        async with Cluster(1, data=tmp_path) as cluster, cluster.client() as client:
            await client.create_queue(QUEUE, **{"ordering": "key", "dedup_window": "1h"} | options)
            yield Scenario(postgres, client)

    return start


def test_late_commits_are_sent_and_rollbacks_are_not(scenario, postgres, database):
    async def main():
        async with scenario() as run:
            with postgres.connect() as slow, slow.transaction():
                outbox.pay(slow, "ada", 1)
                with database.transaction(force_rollback=True):
                    outbox.pay(database, "bob", 2)
                outbox.pay(database, "bob", 3)
                assert await run.relay() == 1
                assert await run.handle_all() == [3]
                # A second writer of the key cannot commit ahead of the first.
                database.execute("SET lock_timeout = '20ms'")
                with pytest.raises(psycopg.errors.LockNotAvailable):
                    outbox.pay(database, "ada", 4)
            assert await run.relay() == 1
            assert await run.handle_all() == [1]

    asyncio.run(main())
    with pytest.raises(RuntimeError, match="inside the transaction"):
        outbox.enqueue(database, QUEUE, b"alone")


def test_a_row_stays_until_a_quorum_has_its_message(postgres, database, tmp_path):
    async def relay():
        async with raftq.AsyncClient(cluster.url) as client:
            await client.create_queue(QUEUE, dedup_window="1h", acks="leader")
            await Scenario(postgres, client).relay()

    with database.transaction():
        outbox.enqueue(database, QUEUE, CONTENT.encode())
    rows = partial(postgres.query, "SELECT id FROM outbox")
    with Cluster(1, data=tmp_path) as cluster:
        check_waits_for_quorum(lambda: asyncio.run(relay()), has_original=rows)


def test_a_second_relay_does_not_overtake_the_first(scenario, database, monkeypatch):
    monkeypatch.setattr(outbox, "BATCH_SECONDS", math.inf)

    async def main():
        async with scenario() as run:

            async def second_relay():
                outbox.pay(database, "bob", 3)
                assert await run.relay() == 1
                assert database.execute("SELECT key FROM outbox").fetchall() == [("ada",)] * 2

            outbox.pay(database, "ada", 1)
            outbox.pay(database, "ada", 2)
            assert await run.relay(second_relay) == 2
            assert [each for each in await run.handle_all() if each != 3] == [1, 2]

    asyncio.run(main())


@pytest.mark.parametrize(("seconds", "batches"), [(math.inf, [5, 0]), (-1, [3, 1, 1, 0])])
def test_a_batch_sends_the_later_rows_of_a_key_while_it_has_time(scenario, database, monkeypatch, seconds, batches):
    monkeypatch.setattr(outbox, "BATCH_SECONDS", seconds)

    async def main():
        async with scenario() as run:
            for cents in (1, 2, 3):
                outbox.pay(database, "ada", cents)
            for _ in range(2):
                outbox.pay(database, "", 9)  # It has no key.
            assert [await run.relay() for _ in batches] == batches
            assert [each for each in await run.handle_all() if each != 9] == [1, 2, 3]

    asyncio.run(main())


def test_a_batch_loads_a_bounded_size_of_later_rows(scenario, database, monkeypatch):
    monkeypatch.setattr(outbox, "BATCH_SECONDS", math.inf)
    monkeypatch.setattr(outbox, "BATCH_LATER_BYTES", 250)

    async def main():
        async with scenario() as run:
            with database.transaction():
                for size in (100, 100, 100, 300, 1):
                    outbox.enqueue(database, QUEUE, bytes(size), key="ada")
            assert [await run.relay() for _ in range(3)] == [3, 2, 0]

    asyncio.run(main())


def rows_examined(plan):
    """Count the rows that the nodes of an executed query plan have returned or filtered out."""
    rows = plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0) + plan.get("Rows Removed by Join Filter", 0)
    return rows * plan["Actual Loops"] + sum(map(rows_examined, plan.get("Plans", ())))


@pytest.mark.parametrize("analyzed_keys", [[], ["ada"], ["ada", "bob", None]], ids=len)
def test_the_work_of_a_batch_does_not_grow_with_the_backlog(database, analyzed_keys):
    rows_per_key = 5_000
    insert = "INSERT INTO outbox (queue, key, body) SELECT %s, %s, '' FROM generate_series(1, %s)"
    for key in ("ada", "bob", None):
        database.execute(insert, (QUEUE, key, rows_per_key))
        if key in analyzed_keys:
            database.execute("ANALYZE outbox")
    arguments = {"queue": QUEUE, "after": "", "ids": [1, 1 + rows_per_key], "limit": 20, "bytes": 1}
    for query in (outbox.CLAIM, outbox.CLAIM_KEYLESS, outbox.LATER_ROWS):
        with database.transaction():
            database.execute(outbox.FOLLOW_INDEX)
            [[plan]] = database.execute("EXPLAIN (ANALYZE, FORMAT JSON)" + query, arguments).fetchone()
        assert rows_examined(plan["Plan"]) < rows_per_key / 10, query


def test_keys_that_keep_failing_do_not_shut_out_the_others(scenario, database, monkeypatch):
    monkeypatch.setattr(outbox, "BATCH_KEYS", 2)

    async def main():
        async with scenario(max_message_bytes=1024) as run:
            with database.transaction():
                for key in "abcd":
                    outbox.enqueue(database, QUEUE, bytes(2000), key=key)
            outbox.pay(database, "eve", 1)
            for _ in range(3):
                database.execute("UPDATE outbox SET retry_at = '-infinity'")  # The batch outlasted their pause.
                await run.relay()
            assert await run.handle_all() == [1]

    asyncio.run(main())


@pytest.mark.parametrize(("window", "deliveries"), [(3600, [1]), (0.05, [1, 1])])
def test_a_relay_dies_between_send_and_delete(scenario, postgres, database, window, deliveries):
    async def die():
        raise ConnectionAbortedError

    async def main():
        async with scenario(dedup_window=window) as run:
            outbox.pay(database, "ada", 1)
            with pytest.raises(ConnectionAbortedError):
                await run.relay(die)
            if window < 1:  # Wait until the queue has forgotten an id that is newer than the row's.
                probe = {"key": b"ada", "dedup_id": "probe", "ttl": 0.001}
                await run.client.send(QUEUE, b"", **probe)
                while (await run.client.send(QUEUE, b"", **probe)).duplicate:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            assert await run.relay() == 1
            assert await run.handle_all() == deliveries

    asyncio.run(main())
    assert postgres.query("SELECT cents FROM postings") == [(1,)]
    assert postgres.query("SELECT id FROM outbox") == []


def test_a_refused_row_blocks_only_its_key(scenario, postgres, database):
    async def main():
        async with scenario(max_message_bytes=1024) as run:
            with database.transaction():
                outbox.enqueue(database, QUEUE, b"x" * 2000, key="ada")
            outbox.pay(database, "ada", 1)
            outbox.pay(database, "bob", 2)
            await run.relay()
            await run.relay()
            assert await run.handle_all() == [2]
            [(error,)] = postgres.query("SELECT error FROM outbox WHERE failures > 0")
            assert "MessageTooLarge" in error
            database.execute("DELETE FROM outbox WHERE failures > 0")
            await run.relay()
            assert await run.handle_all() == [1]

    asyncio.run(main())


def test_rows_wait_for_a_missing_queue_and_a_stopped_cluster(postgres, database, tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "SEND_SECONDS", 2)

    async def fails_then_is_sent(repair):
        await until_in_thread(lambda: postgres.query("SELECT id FROM outbox WHERE failures > 0"))
        await repair()
        await until_in_thread(lambda: not postgres.query("SELECT id FROM outbox"))

    async def main():
        async with Cluster(1, data=tmp_path) as cluster, cluster.client(timeout=60) as client:
            monkeypatch.setenv("RAFTQ_URL", cluster.url)
            relay = asyncio.create_task(outbox.relay(postgres.url, QUEUE))
            try:
                outbox.pay(database, "ada", 1)
                await fails_then_is_sent(lambda: client.create_queue(QUEUE, dedup_window="1h"))
                await cluster.stop_node("n1")
                outbox.pay(database, "ada", 2)
                await fails_then_is_sent(lambda: cluster.start_node("n1"))
            finally:
                relay.cancel()
                await asyncio.wait([relay])
            assert await Scenario(postgres, client).handle_all() == [1, 2]

    asyncio.run(main())


def test_the_guide_quotes_the_example():
    page = (ROOT / "docs" / "guide" / "transactions.md").read_text("utf-8")
    page = page.partition("## The transactional outbox")[2]
    quoted = re.findall(r"```(?:python|sql)\n(.*?)```", page, re.DOTALL)
    assert [each in EXAMPLE.read_text("utf-8") for each in quoted] == [True, True, False]


def pay_until(stopping, postgres, writer):
    """Pay increasing amounts into this writer's accounts, and roll back every fifth payment."""
    amounts = itertools.count()
    while not stopping.wait(0.05):
        with suppress(psycopg.OperationalError, psycopg.InterfaceError), postgres.connect() as database:
            while not stopping.wait(0.02):
                cents = next(amounts)
                with database.transaction(force_rollback=cents % 5 == 0):
                    outbox.pay(database, f"{writer}-{cents % 8}", cents)


class Programs:
    """The example's processes, started as its docstring says."""

    RELAY = (EXAMPLE, "relay")
    WORKER = ("-m", "raftq", "worker", "outbox:post", "--queue", QUEUE, "--backoff", "50ms")

    def __init__(self, url):
        self._environment = os.environ | {"RAFTQ_URL": url, "PYTHONPATH": str(ROOT)}
        self.running = {}

    def start(self, name, *arguments):
        command = [sys.executable, *arguments]
        self.running[name] = subprocess.Popen(command, cwd=EXAMPLE.parent, env=self._environment)

    def run(self, *arguments):
        self.start("once", EXAMPLE, *arguments)
        assert self.running.pop("once").wait(100) == 0

    def restart(self, name):
        process = self.running[name]
        assert process.poll() is None, f"the {name} has exited"
        process.kill()
        process.wait()
        self.start(name, *process.args[1:])

    def close(self):
        for process in self.running.values():
            process.kill()
            process.wait()


def test_the_programs_post_payments_before_and_after_a_database_crash(postgres, raftq_cluster):
    def wait_for_postings(expected):
        postings = "SELECT cents FROM postings ORDER BY id"
        until(lambda: postgres.query(postings) == expected, seconds=120)

    with closing(Programs(raftq_cluster.url)) as programs:
        programs.run("setup")
        programs.run("pay", "ada", "1250")
        programs.start("relay", *Programs.RELAY)
        programs.start("worker", *Programs.WORKER)
        wait_for_postings([(1250,)])
        postgres.crash()
        postgres.start()
        with postgres.connect() as database:
            outbox.pay(database, "ada", 5)
        wait_for_postings([(1250,), (5,)])


async def inject_faults(postgres, nodes, client, programs):
    async def progress():
        count = "SELECT count(*) FROM postings"
        [(before,)] = postgres.query(count)
        await until_in_thread(lambda: postgres.query(count)[0][0] > before + 20)

    # The table lock stops a process just before it commits, which is where it is killed.
    for table, statement, names in (
        ("outbox", "DELETE", ["relay", "second relay"]),
        ("postings", "INSERT", ["worker"]),
    ):
        await progress()
        with postgres.connect() as database, database.transaction():
            database.execute(f"LOCK TABLE {table} IN SHARE MODE")
            waiting = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE "
            waiting += f"'{statement}%{table}%'"
            with suppress(TimeoutError):  # The outbox was empty when it was locked.
                await asyncio.wait_for(until_in_thread(lambda query=waiting: postgres.query(query)), 2)
            for name in names:
                programs.restart(name)
    await progress()
    while not (leader := (await client.describe_queue(QUEUE)).partitions[0].leader):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    nodes.kill(leader)
    programs.restart("worker")
    await progress()
    nodes.start_node(leader)
    postgres.crash()
    postgres.start()
    await progress()


@pytest.mark.campaign("rounds")
@pytest.mark.parametrize("rounds", [1, 10])
def test_each_row_has_its_effect_once_under_sigkill(postgres, tmp_path, rounds):
    async def main():
        async with Processes(3, data=tmp_path) as nodes, raftq.AsyncClient(nodes.url, timeout=100) as client:
            with closing(Programs(nodes.url)) as programs:
                programs.run("setup")
                programs.run("pay", "ada", "1250")
                programs.start("relay", *Programs.RELAY)
                programs.start("second relay", *Programs.RELAY)
                programs.start("worker", *Programs.WORKER)
                stopping = threading.Event()
                writers = asyncio.gather(*(asyncio.to_thread(pay_until, stopping, postgres, each) for each in "ab"))
                try:
                    for _ in range(rounds):
                        await nodes.ready(seconds=100)
                        await inject_faults(postgres, nodes, client, programs)
                finally:
                    stopping.set()
                    await writers
                await until_in_thread(lambda: not postgres.query("SELECT id FROM outbox"))
                while (await client.describe_queue(QUEUE)).depth:  # noqa: ASYNC110
                    await asyncio.sleep(0.1)

    asyncio.run(main())
    payments = postgres.query("SELECT account, cents FROM payments ORDER BY account, id")
    assert len(payments) > 100
    assert postgres.query("SELECT account, cents FROM postings ORDER BY account, id") == payments
