"""What a deep backlog costs a queue that is ordered by key, on one state machine and in CPU time.

    python -m bench.deep_keys [--messages N] [--only SITUATION]

The backlog is sent at feature level 7, and one more message with a free key after it. Activating level 8
then finds that message. The situations are scheduled, retrying, hot-keys and urgent.
"""

import argparse
import gc
import sys
import time
from typing import Any

from raftq.base import levels
from raftq.base.batch import encode, encode_stamp
from raftq.base.env.loop import SERVER_GC_THRESHOLDS
from raftq.base.ids import Index, Micros, Offset, PartitionNumber, QueueId, Term
from raftq.base.limits import SECOND
from raftq.broker.queue import commands
from raftq.broker.queue.commands.activate import encode_activate_level
from raftq.broker.queue.config import DEFAULT_SUBSCRIPTION, QueueConfig
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.queue.replies import Delivery
from raftq.log.machine import Meta

SITUATIONS = ("scheduled", "retrying", "hot-keys", "urgent")
QUEUE = QueueId(1)
PARTITION = PartitionNumber(0)
NOW = Micros(1_800_000_000 * SECOND)
DELAY_US = 3_600 * SECOND
BATCH = 1_000


class Group:
    """One ordered queue with a consumer. Its clock stands still."""

    def __init__(self, *, priorities: int) -> None:
        self.machine = QueueMachine()
        self._index = Index(0)
        self.apply(encode_activate_level(levels.FULL_KEY_SCANS.level - 1))
        config = QueueConfig.from_user({"ordering": "key", "priorities": priorities})
        self.apply(commands.encode_configure(QUEUE, PARTITION, 1, config))
        self._session = self.apply(commands.encode_open_session()).session

    def apply(self, header: bytes, body: bytes = b"") -> Any:
        self._index = Index(self._index + 1)
        return self.machine.apply(Meta(self._index, Term(1), NOW, 0), header, body).reply

    def _by(self) -> commands.CommandSender:
        return commands.CommandSender(self._session, 0, self._index, self._index)

    def send(self, keys: list[bytes], **options: Any) -> None:
        body = encode([b""] * len(keys), queue=QUEUE, partition=PARTITION, keys=keys, **options)
        self.apply(encode_stamp(QUEUE, PARTITION, Offset(self.sent), len(keys)), bytes(body))

    @property
    def sent(self) -> int:
        return self.machine.next_offset(QUEUE, PARTITION) or 0

    def receive(self, messages: int) -> tuple[Delivery, ...]:
        taker = commands.DeliverRequest(*self._by(), QUEUE, DEFAULT_SUBSCRIPTION, messages)
        (result,) = self.apply(commands.encode_deliver([taker])).results
        return tuple(result.deliveries)

    def retry_later(self, delivery: Delivery) -> None:
        where = (QUEUE, PARTITION, DEFAULT_SUBSCRIPTION, delivery.delivery)
        items = [commands.DeliveryItem(*where, each.start, each.stop) for each in delivery.ranges]
        self.apply(commands.encode_nack(self._by(), items, delay_us=DELAY_US))


def filled(situation: str, messages: int) -> Group:
    group = Group(priorities=10 if situation == "urgent" else 1)
    keys = 2 if situation == "hot-keys" else messages
    for first in range(0, messages, BATCH):
        batch = [b"%d" % (number % keys) for number in range(first, first + BATCH)]
        group.send(batch, delay_us=DELAY_US if situation == "scheduled" else 0)
        if situation == "retrying":
            group.retry_later(*group.receive(BATCH))
    if situation == "hot-keys":
        group.receive(keys)
    group.send([b"free"], priority=9 if situation == "urgent" else 0)
    return group


def size_bytes(root: object) -> int:
    """The memory of all the data that an object refers to."""
    sizes: dict[int, int] = {}
    pending = [root]
    while pending:
        each = pending.pop()
        if id(each) not in sizes and not callable(each):
            sizes[id(each)] = sys.getsizeof(each)
            pending += gc.get_referents(each)
    return sum(sizes.values())


def measure(situation: str, messages: int) -> str:
    group = filled(situation, messages)
    before = size_bytes(group.machine)
    group.apply(encode_activate_level(levels.FULL_KEY_SCANS.level))
    steps: list[float] = []
    found: tuple[Delivery, ...] = ()
    while not found:
        began = time.process_time()
        if group.machine.next_deadline() == 0:
            group.apply(commands.encode_tick())
        else:
            found = group.receive(1)
        steps.append(time.process_time() - began)
    assert found[0].ranges[0].start == group.sent - 1, "the last message goes first"
    added = size_bytes(group.machine) - before
    snapshot = list(group.machine.snapshot())
    began = time.process_time()
    QueueMachine().restore(iter(snapshot))
    return (
        f"{situation}: found after {sum(steps):.1f} s, longest step {max(steps) * 1e3:.0f} ms, "
        f"{added / messages:.0f} more bytes for each message, restored in {time.process_time() - began:.1f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--only", choices=SITUATIONS, action="append")
    options = parser.parse_args()
    gc.freeze()
    gc.set_threshold(*SERVER_GC_THRESHOLDS)  # As in a node.
    for situation in options.only or SITUATIONS:
        print(measure(situation, options.messages), flush=True)


if __name__ == "__main__":
    main()
