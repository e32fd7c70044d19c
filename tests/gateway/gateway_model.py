"""A model of SQS queues, written from AWS's documentation. It knows nothing of raftq.

Where SQS has a choice, such as which messages a receive returns, the model checks the reply and follows it.
Times are in seconds.
"""

from dataclasses import dataclass, field, replace
from itertools import groupby, takewhile

DEDUPLICATION_SECONDS = 300


@dataclass(eq=False)
class Message:
    id: str | None
    """None until it is first seen, for a message that a move task has sent."""
    body: str
    group: str | None
    deduplication_id: str | None
    sent: int
    due: int = 0
    """When its delay ends. A FIFO queue uses its current delay instead."""
    receives: int = 0
    earlier_receives: int = 0
    hidden_until: int = 0
    handle: str | None = None
    source: str | None = None
    timestamps: dict = field(default_factory=dict)


class Queue:
    def __init__(self, name):
        self.name = name
        self.is_fifo = name.endswith(".fifo")
        self.settings = {"MessageRetentionPeriod": 345_600, "DelaySeconds": 0}
        self.settings["VisibilityTimeout"] = 30
        self.redrive = None
        """The name of the dead-letter queue, and maxReceiveCount."""
        self.messages = []
        self.handles = {}
        self.deduplicated = {}

    def expire(self, now):
        retention = self.settings["MessageRetentionPeriod"]
        self.messages = [each for each in self.messages if now < each.sent + retention]

    def state(self, message, now):
        if message.receives:
            return "in flight" if now < message.hidden_until else "visible"
        due = message.sent + self.settings["DelaySeconds"] if self.is_fifo else message.due
        return "delayed" if now < due else "visible"

    def counts(self, now):
        states = [self.state(each, now) for each in self.messages]
        return [states.count(each) for each in ("visible", "in flight", "delayed")]

    def send(self, entry, message_id, now):
        deduplication_id = entry.get("MessageDeduplicationId")
        if deduplication_id:
            if now < self.deduplicated.get(deduplication_id, now):
                return
            self.deduplicated[deduplication_id] = now + DEDUPLICATION_SECONDS
        assert message_id not in [each.id for each in self.messages if each.id]
        due = now + entry.get("DelaySeconds", self.settings["DelaySeconds"])
        group = entry.get("MessageGroupId")
        self.messages.append(Message(message_id, entry["MessageBody"], group, deduplication_id, now, due))

    def purge(self):
        self.messages, self.deduplicated = [], {}

    def available(self, now):
        """The messages that a receive can reach, by group. A standard queue has one."""
        is_visible = lambda each: self.state(each, now) == "visible"  # noqa: E731
        if not self.is_fifo:
            return {None: list(filter(is_visible, self.messages))}
        groups = {}
        for each in self.messages:
            groups.setdefault(each.group, []).append(each)
        return {group: list(takewhile(is_visible, found)) for group, found in groups.items()}

    def exhausted(self, now, queues):
        """The messages that a receive would move to the dead-letter queue instead of returning."""
        if self.redrive is None or self.redrive[0] not in queues:
            return []
        reachable = [each for found in self.available(now).values() for each in found]
        return [each for each in reachable if each.receives >= self.redrive[1]]

    def dead_letter(self, messages, target, now):
        for each in messages:
            self.messages.remove(each)
            receives = each.earlier_receives + each.receives
            moved = replace(each, receives=0, earlier_receives=receives, source=self.name, due=0)
            if self.is_fifo:
                moved.sent, moved.deduplication_id = now, each.id
                moved.timestamps.pop("SentTimestamp")
            target.messages.append(moved)

    def receive(self, replies, most, visibility, now, skipped):
        available = {
            group: [each for each in found if each not in skipped] for group, found in self.available(now).items()
        }
        assert len(replies) == min(most, sum(map(len, available.values())))
        group_of = lambda reply: reply["Attributes"].get("MessageGroupId")  # noqa: E731
        taken = 0
        for group, run in groupby(replies, group_of):
            left = available.pop(group)  # A group's messages are adjacent.
            for reply in run:
                message = left[0] if self.is_fifo else self._with_body(left, reply["Body"])
                left.remove(message)
                self._received(message, reply, now + visibility)
                taken += 1
            assert not left or taken == most, "a group is exhausted before the next is begun"

    @staticmethod
    def _with_body(messages, body):
        (found,) = [each for each in messages if each.body == body]
        return found

    def _received(self, message, reply, hidden_until):
        attributes = reply["Attributes"]
        message.id = message.id or reply["MessageId"]
        message.receives += 1
        message.hidden_until, message.handle = hidden_until, reply["ReceiptHandle"]
        assert message.handle not in self.handles
        self.handles[message.handle] = message
        assert (reply["Body"], reply["MessageId"]) == (message.body, message.id)
        assert reply["MessageAttributes"]["copy"]["StringValue"] == message.body
        assert int(attributes["ApproximateReceiveCount"]) == (message.earlier_receives + message.receives)
        assert attributes.get("MessageDeduplicationId") == message.deduplication_id
        source = attributes.get("DeadLetterQueueSourceArn")
        assert (source and source.rpartition(":")[2]) == message.source
        for name in ("SentTimestamp", "ApproximateFirstReceiveTimestamp"):
            assert message.timestamps.setdefault(name, attributes[name]) == attributes[name]

    def _has_expired(self, handle, now):
        message = self.handles[handle]
        return self.is_fifo and (message.handle != handle or now >= message.hidden_until)

    def delete(self, handle, now):
        """Returns the error code, if any."""
        message = self.handles[handle]
        if message in self.messages:
            if self._has_expired(handle, now):
                return "InvalidParameterValue"
            self.messages.remove(message)
        return None

    def change_visibility(self, handle, seconds, now):
        """Returns the error code, if any."""
        message = self.handles[handle]
        if message not in self.messages or self._has_expired(handle, now):
            return "InvalidParameterValue"
        message.hidden_until = now + seconds
        return None

    def move_to(self, target, now):
        """A move task. Its messages are new ones."""
        for each in self.messages:
            deduplication_id = each.id if self.is_fifo else None
            due = now + target.settings["DelaySeconds"]
            target.messages.append(Message(None, each.body, each.group, deduplication_id, now, due))
        self.messages = []
