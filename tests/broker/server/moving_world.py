"""A cluster in which partition 0 of "q" moves, and can be stopped at each step of that."""

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

from support.recovery_world import Disaster

from raftq.broker.partition_copy import PartitionCopy
from raftq.broker.server.controller.partition_moves import PartitionMover

STEPS = ("copying", "fenced", "switched", "activated")


class Moving(Disaster):
    """Moves wait at the steps in `held`. `reached` has those at which one has waited."""

    def __init__(self, size, **options):
        self.held, self.reached, self._patches = set(), set(), ExitStack()
        super().__init__(size, **options)
        self.source, self.target = self.groups_of_q[:2]
        self.admin = self.client.cluster
        self._hold(PartitionCopy, "fence", lambda *_: "copying")
        self._hold(PartitionCopy, "finish", lambda *_: "fenced")
        self._hold(
            PartitionMover,
            "_follow",
            lambda _, group, row: "activated" if group.group == row.parts[0].source else "switched",
        )
        self.send(0, 0, 1)

    def __exit__(self, *_):
        self._patches.close()
        super().__exit__()

    def _hold(self, owner, name, step_of):
        original = getattr(owner, name)

        async def waiting(*arguments):
            while (step := step_of(*arguments)) in self.held:
                self.reached.add(step)
                await asyncio.sleep(0.02)
            await original(*arguments)

        self._patches.enter_context(patch.object(owner, name, waiting))

    def move_until(self, step):
        """Start the move, or let it go on, up to that step or, with None, to its end."""
        self.held = {step}
        self.reached.clear()
        if not any(not row.is_finished for row in self.metadata.partition_moves()):
            self.call(self.admin.move_partition("q", 0, self.target, wait=False))
        self.until(lambda: step in self.reached if step else self.last_move.is_finished, 60)

    def release(self):
        self.held = set()
        self.until(lambda: self.last_move.is_finished, 60)
        return self.last_move.phase

    @property
    def last_move(self):
        return self.metadata.partition_moves()[-1]

    def host_of(self, partition):
        return self.metadata.queue_by_name("q").groups[partition]

    def check_one_copy(self):
        """Only its group has partition 0, and no other keeps a fenced or imported copy."""
        queue = self.metadata.queue_by_name("q").queue
        for record in self.metadata.groups()[1:]:
            machine = self.group(self.leader(record.group), record.group).machine
            is_live = any(each.number == 0 for each in machine.partitions_of(queue))
            assert is_live == (record.group == self.host_of(0))
            assert {each.phase for each in machine.transits.values()} <= {"gone"}
