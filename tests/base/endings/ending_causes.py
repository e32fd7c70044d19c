"""The rows of table.md: for each ending, a function that sends a message and ends it that way.

Each gets a queue of its own, which then has three messages:

    offset 0   EARLIER   acknowledged, so that the subject is not at the start
    offset 1   SUBJECT   the message that ends
    offset 2   WITNESS   ready. An observer that misses it has not looked, and fails.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from support.promotion_world import sync_without_commit
from support.standby_world import sync
from support.waiting import until_async

from raftq.base.batch.returned import marker_for
from raftq.base.reserved_names import RETURNED_HEADER

EARLIER, SUBJECT, WITNESS = range(3)
BODIES = (b"the earlier one", b"the subject", b"the witness")
KEY = b"key"
"""The key of the subject and of the witness."""
WITH_FILTER = "witnesses"
"""The subscription that takes the place of "default", which cannot have a filter."""


class Cause(NamedTuple):
    """How a row's queue is created, and how its subject ends."""

    end: Callable
    options: dict
    node: str
    """The node on which it is observed."""
    first_node: str
    """The node on which the queue is created."""


CAUSES = {}


def cause(*, node="main", first_node=None, **options):
    """Register a function under its name, with the options of its queue."""

    def register(end):
        CAUSES[end.__name__] = Cause(end, options, node, first_node or node)
        return end

    return register


@cause()
async def waiting(queue):
    """No ending: this row shows that each observer can see a subject."""
    await queue.send_subject()


@cause()
async def acknowledged(queue):
    await queue.send_subject()
    await queue.client.ack(await queue.receive())


@cause()
async def acked_late(queue):
    await queue.send_subject()
    [lease] = await queue.client.lease(queue.name, wait=30, visibility_timeout=0.001)
    await queue.until(state="ready")
    await queue.client.ack_leases(queue.name, [lease.handle])


@cause()
async def dead(queue):
    await queue.send_subject()
    await queue.client.nack(await queue.receive(), reject=True)


@cause(delivery_limit=1)
async def dead_failed(queue):
    await queue.send_subject()
    await queue.client.nack(await queue.receive())


@cause()
async def dead_skipped(queue):
    await queue.client.skip(queue.name, await queue.send_subject())


@cause()
async def dead_purged(queue):
    await dead(queue)
    await queue.client.purge_dead(queue.name)


@cause(dead_letter_queue="letters")
async def dead_forwarded(queue):
    await dead(queue)
    await queue.until(reason="forwarded")


@cause(ordering="timestamp", reorder_window=0.01)
async def late(queue):
    await queue.send_subject(timestamp=time.time() - 3_600)


@cause()
async def expired(queue):
    await queue.send_subject(ttl=0.001)
    await queue.until(reason="expired")


@cause(on_expiry="discard")
async def expired_discard(queue):
    await expired(queue)


@cause(max_messages=1, overflow="drop_oldest")
async def evicted(queue):
    await queue.send_subject()
    await queue.send_witness()
    await queue.until(reason="overflow")


@cause(max_messages=1, overflow="dead_letter")
async def evicted_dead(queue):
    await evicted(queue)


@cause()
async def purged(queue):
    await queue.send_subject()
    await queue.client.purge_queue(queue.name)


@cause()
async def cancelled(queue):
    await queue.client.cancel(queue.name, await queue.send_subject(), ready=True)


@cause()
async def cancelled_delayed(queue):
    await queue.client.cancel(queue.name, await queue.send_subject(delay="1h"))


@cause(dedup_window="1h")
async def duplicate(queue):
    await queue.send_subject(dedup_id="earlier")


@cause()
async def filtered(queue):
    await queue.client.subscribe(queue.name, WITH_FILTER, filter={"role": "witness"})
    await queue.client.unsubscribe(queue.name, "default", force=True)
    await queue.send_subject(headers={"role": "subject"})
    await queue.send_witness(headers={"role": "witness"})


@cause()
async def foreign(queue):
    """A dead letter that was returned to another subscription."""
    await queue.client.subscribe(queue.name, "spare", start="latest")
    seconds = int(time.time())
    marker = marker_for("spare", queue=queue.name, time_us=seconds * 1_000_000)
    await queue.send_subject(headers={RETURNED_HEADER: marker}, timestamp=seconds)
    await queue.client.unsubscribe(queue.name, "spare", force=True)


@cause()
async def unsubscribed(queue):
    await queue.send_subject()
    await _resubscribe(queue, start="latest")


@cause()
async def subscription_expired(queue):
    await queue.send_subject()
    await _resubscribe(queue, start=SUBJECT, expires_after=1)
    await until_async(
        lambda: queue.client.describe_queue(queue.name),
        holds=lambda description: "default" not in description.subscriptions,
    )
    await queue.client.subscribe(queue.name, "default", start="latest")


@cause()
async def settled_before(queue):
    await cancelled_delayed(queue)
    await _resubscribe(queue, start="earliest")


async def _resubscribe(queue, *, start, **options):
    """Replace the subscription "default", which the observers use. A queue must always have one."""
    await queue.client.subscribe(queue.name, "spare", start=start)
    await queue.client.unsubscribe(queue.name, "default", force=True)
    await queue.client.subscribe(queue.name, "default", start=start, **options)


@cause(node="standby", first_node="primary")
async def failover(queue):
    """Only a promotion at feature level 9 has this ending. From level 10, the message is in a jump."""
    primary, standby = queue.clients["primary"], queue.clients["standby"]
    await sync(primary, standby, queue.name)
    await queue.send_subject()
    await sync_without_commit(primary, standby)
    await standby.cluster.promote(queue.name)
    await primary.delete_queue(queue.name, force=True)
    queue.client = standby


@cause()
async def sought(queue):
    await queue.send_subject()
    await queue.client.seek(queue.name, "default", to="latest", force=True)


@cause()
async def trimmed(queue):
    await queue.send_subject()
    await queue.client.trim(queue.name, before=WITNESS, force=True)


@cause()
async def trimmed_dead(queue):
    await dead(queue)
    await queue.client.trim(queue.name, before=WITNESS, force=True)


@cause(keep_last=1)
async def superseded(queue):
    await queue.send_subject()
    await queue.send_witness()
    await queue.until(reason="superseded")


@cause()
async def deleted(queue):
    await queue.send_subject()
    await queue.client.delete_key(queue.name, KEY)


@cause()
async def deleted_acked(queue):
    await acknowledged(queue)
    await queue.client.delete_key(queue.name, KEY)


@cause()
async def deleted_dead(queue):
    await dead(queue)
    await queue.client.delete_key(queue.name, KEY, dead_letters=False)


@cause(node="erasing", audit_retention=0)
async def erased(queue):
    """The scene then archives this node, and has it erase what has ended."""
    await (deleted if queue.is_log else acknowledged)(queue)
