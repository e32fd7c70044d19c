"""Goal: the life of a message, told from how it stands before and after commands, misses nothing.

Method: random logs of all commands. A message is followed as `raftq.past` does it, which looks only
where a command may concern it; and once more looking behind every command. Both must tell the same,
and the last event must lead to how the message stands in the end.
"""

import pytest
from queue_random import PARTITIONS, random_log
from queue_world import QUEUE

from raftq.broker.queue.machine import QueueMachine
from raftq.client.transport.router_cache import QueueInfo
from raftq.log.log_replay import AppliedCommand
from raftq.log.machine import Applied
from raftq.past.message_tracker import MessageTracker
from raftq.past.partition_routes import Stay
from raftq.past.recorded_log import BEGINNING

LEADS_TO = {
    "published": "ready",
    "delivered": "in_flight",
    "extended": "in_flight",
    "acknowledged": "settled",
    "delayed": "delayed",
    "ready": "ready",
    "redriven": "ready",
    "dead": "dead",
    "forwarded": "discarded",
    "discarded": "discarded",
    "released": "released",
    "unsubscribed": None,
}


class Watcher(MessageTracker):
    """Looks behind every command."""

    def _may_concern(self, step):
        return True


def followed(log, kind, places):
    """The lives of the messages at (partition, offset)."""
    machine = QueueMachine()
    info = QueueInfo("orders", QUEUE, (1,) * PARTITIONS, {}, PARTITIONS)
    lives = [kind(info, *place, None) for place in places]
    for life in lives:
        life.enter(Stay(1), machine, BEGINNING)
    for meta, header, body in log:
        if body is None:
            machine.leader_changed(meta, header)
            step = AppliedCommand(meta, b"", b"", Applied())
        else:
            step = AppliedCommand(meta, header, body, machine.apply(meta, header, body))
        for life in lives:
            life.follow(step)
    return lives


def led_to(events, subscription):
    """How the message must stand after its events."""
    (*_, last) = [event for event in events if event.subscription in {None, subscription}]
    if last.what == "subscribed":
        return last.state
    if last.what in {"nacked", "expired", "given_back"}:
        return "delayed" if last.until else "ready"
    return LEADS_TO[last.what]


@pytest.mark.campaign("seed")
@pytest.mark.parametrize("seed", range(7))
def test_the_message_tracker_misses_no_event(seed):
    log = random_log(seed, 500).log
    places = [(partition, offset) for partition in range(PARTITIONS) for offset in range(0, 60, 5)]
    told = followed(log, MessageTracker, places)
    kinds = set()
    for life, watcher in zip(told, followed(log, Watcher, places), strict=True):
        assert life._events == watcher._events
        kinds |= {event.what for event in life._events}
        for name, standing in life._read_standings().items():
            assert led_to(life._events, name) == standing.state
    assert kinds >= {"published", "delivered", "acknowledged", "nacked", "expired", "dead"}
