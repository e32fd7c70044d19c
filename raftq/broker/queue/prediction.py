"""Predicts the replies to a log entry before it is applied, so that the leader can respond sooner.

That is possible only for the few kinds of entry where the result is certain: publishes without delivery options
and acks, followed by at most one DELIVER, or a lone transaction without acks. Each part of the prediction is in the
package of the code that it predicts. Everything is an allow-list: another kind of command, or a queue option that
`QueueConfig.is_predictable` does not name, means no prediction.

Predicting changes no state, and only a leader does it, so it can change without a feature level.
"""

from raftq.base.batch import PUBLISH
from raftq.broker.queue.commands import CommandSender, Deliver, layout, peek
from raftq.broker.queue.commands.commit import Commit
from raftq.broker.queue.commands.core import Ack
from raftq.broker.queue.commands.reader import decode
from raftq.broker.queue.consuming.numbering import is_new_command
from raftq.broker.queue.consuming.predictions import predict_ack, predict_deliver
from raftq.broker.queue.consuming.transactions import committed
from raftq.broker.queue.producing.publish import PublishRun, predict_publish
from raftq.broker.queue.state.group import QueueGroupState
from raftq.broker.queue.state.partition import Partition
from raftq.errors import RaftqError
from raftq.log.machine import Commands, Meta


def predict(state: QueueGroupState, meta: Meta, commands: Commands) -> list[object] | None:
    """Return the entry's replies, with None for each that is not predicted; see `raftq.log.machine.Predicting`."""
    # Moves of partitions and their proxy sessions, unfinished requeues and overdue timers all rule it out.
    if state.transits or state.guests or state.requeueing or state.shared.unfinished_tick:
        return None
    if len(commands) == 2 and commands[0][0][0] == layout.COMMIT:
        commit = decode(commands[0][0])
        assert isinstance(commit, Commit)
        return None if commit.items else [committed(meta.index, commit.stamps), None]
    replies: list[object] = [None] * len(commands)
    arrivals: dict[Partition, PublishRun] = {}  # What the entry has published so far, by partition.
    acks: list[int] = []
    for position, (header, body) in enumerate(commands):
        if header[0] == PUBLISH:
            replies[position] = predict_publish(state, header, body, arrivals)
            if replies[position] is None:
                return None
        elif header[0] == layout.ACK:
            acks.append(position)
        elif header[0] != layout.DELIVER or position != len(commands) - 1:
            return None
    last, _ = commands[-1]
    if last[0] != layout.DELIVER:
        return replies
    try:
        deliver = decode(last)
        assert isinstance(deliver, Deliver)
        earlier = [peek.sender(commands[position][0]) for position in acks]
        replies[-1] = predict_deliver(state, meta, deliver, arrivals, earlier)
        # The `takers` are the receive requests.
        if len(acks) == 1 and any(each.session == earlier[0].session for each in deliver.takers):
            # Its response shares a write with the delivery. Other acks are in no hurry.
            replies[acks[0]] = _predict_only_ack(state, commands[acks[0]][0], earlier[0])
    except RaftqError:
        return None  # Apply refuses the command.
    return None if replies[-1] is None else replies


def _predict_only_ack(state: QueueGroupState, header: bytes, by: CommandSender) -> object:
    ack = decode(header)
    assert isinstance(ack, Ack)
    return predict_ack(state, ack) if is_new_command(state, by, ()) else None
