"""One empty instance of each large structure, shared by the partitions that have not needed their own.

This saves memory in a group with many queues: empty structures would be three quarters of an idle partition.
Reading a shared one is safe. Nothing may change it: `QueueGroupState.touch`, which precedes every change, first
gives the partition its own. So do not keep a structure in a variable across a `touch`, to add to it afterwards.
"""

from collections import OrderedDict
from typing import Final

from raftq.broker.queue.ordering.ready_queue import FifoQueue
from raftq.broker.queue.state.dead_letters import DeadLetters
from raftq.broker.queue.state.dedup import DedupIndex
from raftq.broker.queue.state.deliveries import Deliveries
from raftq.broker.queue.state.producers import EvictedProducers
from raftq.broker.queue.state.retries import Retries
from raftq.broker.queue.structures.ranges import RangeSet
from raftq.broker.queue.structures.schedule import OffsetSchedule

SCHEDULE: Final = OffsetSchedule()
RANGES: Final = RangeSet()
DEDUP: Final = DedupIndex()
EVICTED: Final = EvictedProducers()
RETRIES: Final = Retries()
DELIVERIES: Final = Deliveries()
DEAD_LETTERS: Final = DeadLetters()
LEASE_REQUESTS: Final = OrderedDict[bytes, tuple[int, int, int]]()
READY: Final = FifoQueue()
