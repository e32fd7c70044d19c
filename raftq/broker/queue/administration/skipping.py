"""Applies SKIP, which makes chosen messages dead letters of one subscription.

A message in flight is only marked, and becomes a dead letter when its delivery ends (`state.marks`).
"""

from raftq.base.endings import SKIPPED
from raftq.base.message_outcomes import MessageOutcome
from raftq.broker.queue.administration.chosen import Changed, apply_once, in_flight_among, is_unfinished
from raftq.broker.queue.commands.chosen import Skip
from raftq.broker.queue.consuming.requeueing import dead_letter
from raftq.broker.queue.effects import Effect, Result
from raftq.broker.queue.replies import ChosenOutcomes
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.broker.queue.state.subscription import Subscription
from raftq.log.machine import Meta


def skip(state: QueueGroupState, meta: Meta, command: Skip) -> Result[ChosenOutcomes]:
    def change(partition: Partition, subscription: Subscription) -> Changed:
        in_flight = in_flight_among(subscription, command.offsets)
        outcomes: list[MessageOutcome] = []
        effects: list[Effect] = list(partition.freed_in(subscription))
        for offset in command.offsets:
            if offset in in_flight:
                subscription.marks = subscription.marks.with_skipped(offset)
                outcomes.append("after_delivery")
            elif is_unfinished(partition, subscription, offset):
                [span] = state.withdraw(partition, subscription, offset, offset + 1)
                effects.append(dead_letter(partition, subscription, span, SKIPPED, "", meta.log_time))
                outcomes.append("skipped")
            else:
                outcomes.append(_ended_as(partition, subscription, offset))
        return outcomes, effects

    return apply_once(state, command, change)


def _ended_as(partition: Partition, subscription: Subscription, offset: int) -> MessageOutcome:
    if offset >= partition.next_offset or partition.jumps.covers(offset):
        return "unknown"
    return "dead" if subscription.dead.any_in(offset, offset + 1) else "finished"
