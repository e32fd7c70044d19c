"""A transactional outbox on PostgreSQL: each committed payment is posted exactly once.

pip install "psycopg[binary]"
export DATABASE_URL=postgresql://localhost/shop RAFTQ_URL=raftq://localhost:7400
cd examples
python outbox.py setup
python outbox.py relay &
raftq worker outbox:post --queue payments &
python outbox.py pay ada 1250

docs/guide/transactions.md explains the design.
"""

import argparse
import asyncio
import json
import logging
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import class_row

import raftq

log = logging.getLogger("outbox")

QUEUE = "payments"
BATCH_KEYS = 200
BATCH_LATER_ROWS = 2_000
BATCH_LATER_BYTES = 32 << 20
BATCH_SECONDS = 2.0
POLL_SECONDS = 0.1
SEND_SECONDS = 10.0
RECONNECT_SECONDS = 1.0
CONNECTION = {"autocommit": True, "connect_timeout": 10, "tcp_user_timeout": 30_000}
# PostgreSQL ends the session of a frozen or unreachable process, which frees its locks.
LIMIT_LOCKS = "SET LOCAL idle_in_transaction_session_timeout = '60s'"

SCHEMA = """
CREATE TABLE IF NOT EXISTS outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    event uuid NOT NULL DEFAULT gen_random_uuid(),
    queue text NOT NULL,
    key text,
    body bytea NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    retry_at timestamptz NOT NULL DEFAULT '-infinity',
    failures integer NOT NULL DEFAULT 0,
    error text
);
CREATE INDEX IF NOT EXISTS outbox_by_key ON outbox (queue, key, id);
CREATE TABLE IF NOT EXISTS inbox (
    handler text,
    event uuid,
    handled_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (handler, event)
);
CREATE TABLE IF NOT EXISTS payments (id bigserial PRIMARY KEY, account text, cents bigint);
CREATE TABLE IF NOT EXISTS postings (id bigserial PRIMARY KEY, account text, cents bigint);
"""


# --- The service ---------------------------------------------------------------------------------


def enqueue(database: psycopg.Connection, queue: str, body: bytes, key: str | None = None) -> None:
    """Add a message to the current transaction. It is sent only if that commits."""
    if database.autocommit and database.info.transaction_status == TransactionStatus.IDLE:
        raise RuntimeError("call enqueue inside the transaction that makes the change")
    if key:
        # Writers of one key take turns, so that its ids are in commit order.
        database.execute("SELECT pg_advisory_xact_lock(hashtext(%s), hashtext(%s))", (queue, key))
    database.execute("INSERT INTO outbox (queue, key, body) VALUES (%s, %s, %s)", (queue, key or None, body))


def pay(database: psycopg.Connection, account: str, cents: int) -> None:
    with database.transaction():
        database.execute("INSERT INTO payments (account, cents) VALUES (%s, %s)", (account, cents))
        body = json.dumps({"account": account, "cents": cents}).encode()
        enqueue(database, QUEUE, body, key=account)


# --- The relay -----------------------------------------------------------------------------------

# There is no "last id sent", because a smaller id can commit later. The relay that locks a key's oldest
# row sends its later rows too. A query for each row would fall ever further behind a busy key.
# Each query follows the index, and CLAIM jumps from key to key in it, so a backlog does not slow them down.
# While its statistics are behind, PostgreSQL would rather sort the backlog.
FOLLOW_INDEX = "SET LOCAL enable_sort = off"
CLAIM = """
WITH RECURSIVE oldest (key, id) AS (
    SELECT %(after)s::text, NULL::bigint
    UNION ALL
    SELECT following.* FROM oldest, LATERAL (
        SELECT key, id FROM outbox WHERE queue = %(queue)s AND key > oldest.key ORDER BY key, id LIMIT 1
    ) AS following
)
SELECT claimed.* FROM oldest, LATERAL (
    SELECT id, event::text, key, body FROM outbox WHERE id = oldest.id AND retry_at <= now() FOR UPDATE SKIP LOCKED
) AS claimed
LIMIT %(limit)s
"""
CLAIM_KEYLESS = """
SELECT id, event::text, key, body FROM outbox
WHERE queue = %(queue)s AND key IS NULL AND retry_at <= now()
ORDER BY key, id LIMIT %(limit)s FOR UPDATE SKIP LOCKED
"""
# With `key =` inside, PostgreSQL may read all of a key's rows, or all rows in the order of their ids.
LATER_ROWS = """
SELECT later.id, later.event::text, later.key, later.body FROM outbox AS oldest, LATERAL (
    SELECT id, event, key, body, sum(length(body)) OVER (ORDER BY key, id ROWS UNBOUNDED PRECEDING) AS bytes FROM outbox
    WHERE queue = %(queue)s AND (key, id) > (oldest.key, oldest.id) ORDER BY key, id LIMIT %(limit)s
) AS later
WHERE oldest.id = ANY(%(ids)s) AND later.key = oldest.key AND later.bytes <= %(bytes)s
"""
POSTPONE = """
UPDATE outbox SET failures = failures + 1, error = %s,
    retry_at = clock_timestamp() + interval '1 second' * 2 ^ least(failures, 5)
WHERE id = %s
"""


class Row(NamedTuple):
    """A message in the outbox."""

    id: int
    event: str
    key: str | None
    body: bytes


@dataclass
class Turn:
    """Where a relay's next batch begins. Keys take turns, so those that keep failing cannot shut out the others."""

    after_key: str = ""


async def send(client: raftq.AsyncClient, queue: str, row: Row) -> str | None:
    """Return None once the cluster has stored the row, and otherwise the error."""
    key = row.key.encode() if row.key else None
    try:
        async with asyncio.timeout(SEND_SECONDS):
            await client.send(
                queue,
                row.body,
                key=key,
                headers={"event": row.event},
                dedup_id=row.event,
                acks="quorum",  # The row is deleted next, so a weaker mode could lose it.
            )
    except (raftq.RaftqError, TimeoutError) as error:
        log.warning("cannot send outbox row %d: %r", row.id, error)
        return repr(error)
    return None


async def send_in_order(client: raftq.AsyncClient, queue: str, rows: list[Row]) -> list[tuple[str | None, int]]:
    """Send one key's rows until one fails or the batch's time is up. Return the error and id of each that was tried."""
    deadline = time.monotonic() + BATCH_SECONDS
    results = []
    for row in rows:
        error = await send(client, queue, row)
        results.append((error, row.id))
        if error is not None or time.monotonic() > deadline:
            break
    return results


async def claim(cursor: psycopg.AsyncCursor[Row], queue: str, turn: Turn) -> list[list[Row]]:
    """Lock rows that are due. Each list must be sent in order."""
    await cursor.execute(FOLLOW_INDEX)
    await cursor.execute(CLAIM, {"queue": queue, "after": turn.after_key, "limit": BATCH_KEYS})
    oldest = await cursor.fetchall()
    turn.after_key = oldest[-1].key if len(oldest) == BATCH_KEYS else ""
    runs = {row.key: [row] for row in oldest}
    if oldest:
        ids = [row.id for row in oldest]
        share = {"limit": BATCH_LATER_ROWS // len(ids), "bytes": BATCH_LATER_BYTES // len(ids)}
        await cursor.execute(LATER_ROWS, {"queue": queue, "ids": ids, **share})
        for row in sorted(await cursor.fetchall()):
            runs[row.key].append(row)
    await cursor.execute(CLAIM_KEYLESS, {"queue": queue, "limit": BATCH_KEYS})
    return [*runs.values(), *([row] for row in await cursor.fetchall())]


async def relay_batch(database: psycopg.AsyncConnection, client: raftq.AsyncClient, queue: str, turn: Turn) -> int:
    """Send the rows that are due, delete those that were stored, and return how many were tried."""
    async with database.transaction(), database.cursor(row_factory=class_row(Row)) as cursor:
        await cursor.execute(LIMIT_LOCKS)
        runs = await claim(cursor, queue, turn)
        if not runs:
            return 0
        outcomes = await asyncio.gather(*(send_in_order(client, queue, rows) for rows in runs))
        results = [result for outcome in outcomes for result in outcome]
        sent = [row_id for error, row_id in results if error is None]
        await cursor.execute("DELETE FROM outbox WHERE id = ANY(%s)", (sent,))
        await cursor.executemany(POSTPONE, [each for each in results if each[0] is not None])
    return len(results)


async def relay(database_url: str, queue: str) -> None:
    """Relay one queue's rows until cancelled. It is safe to run several, and to kill any."""
    turn = Turn()
    while True:
        try:
            async with (
                await psycopg.AsyncConnection.connect(database_url, **CONNECTION) as database,
                raftq.AsyncClient(timeout=SEND_SECONDS / 2) as client,
            ):
                while True:
                    if not await relay_batch(database, client, queue, turn):
                        await asyncio.sleep(POLL_SECONDS)
        except (psycopg.Error, raftq.RaftqError) as error:
            log.warning("reconnecting after an error: %s", error)
            await asyncio.sleep(RECONNECT_SECONDS)


# --- The handler ---------------------------------------------------------------------------------

_thread = threading.local()


@contextmanager
def transaction() -> Iterator[psycopg.Connection]:
    """A transaction on this thread's connection, which is replaced once it has broken."""
    database = getattr(_thread, "database", None)
    if database is None or database.closed:
        database = _thread.database = psycopg.connect(os.environ["DATABASE_URL"], **CONNECTION)
    with database.transaction():
        database.execute(LIMIT_LOCKS)
        yield database


def is_new(database: psycopg.Connection, handler: str, event: str) -> bool:
    """Record an event in the current transaction. Waits for any other one that has recorded it."""
    record = "INSERT INTO inbox (handler, event) VALUES (%s, %s) ON CONFLICT DO NOTHING"
    return database.execute(record, (handler, event)).rowcount == 1


def post(message: raftq.Message) -> None:
    """The worker acknowledges the message after this returns, and so after the commit."""
    with transaction() as database:
        if is_new(database, "post", message.headers["event"]):
            database.execute(
                "INSERT INTO postings (account, cents) VALUES (%(account)s, %(cents)s)", json.loads(message.body)
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("setup", help="create the tables and the queue")
    commands.add_parser("relay", help="send committed rows to the queue")
    paying = commands.add_parser("pay", help="commit a payment")
    paying.add_argument("account")
    paying.add_argument("cents", type=int)
    arguments = parser.parse_args()
    url = os.environ.get("DATABASE_URL") or parser.error("set DATABASE_URL")
    logging.basicConfig(format="%(asctime)s %(name)s: %(message)s")

    if arguments.command == "relay":
        with suppress(KeyboardInterrupt):
            asyncio.run(relay(url, QUEUE))
    elif arguments.command == "pay":
        with psycopg.connect(url, **CONNECTION) as database:
            pay(database, arguments.account, arguments.cents)
    else:
        with psycopg.connect(url, **CONNECTION) as database, raftq.Client() as client:
            database.execute(SCHEMA)
            # Without a limit, no key goes on without one of its messages.
            client.create_queue(QUEUE, ordering="key", delivery_limit=None, dedup_window="1h")


if __name__ == "__main__":
    main()
