"""Cuts latency by encoding responses while an entry waits for its quorum, and sending them at its commit.

A leader has nothing to do between appending an entry and its commit. If the state machine can tell
what applying the entry will reply (`raftq.log.machine.Predicting`), the proposers encode their responses
in that time.

Rules:
1. A prediction is made only when every earlier entry is applied. So it depends on the log alone.
2. Its responses are sent only as the first step of applying that very entry, which Raft has
   reported as committed, and only by a leader. Nothing runs between sending and applying.
3. The proposers' callbacks still run with the real replies, and do everything except respond.
4. Each prediction is compared with the real replies. After a mismatch the replica predicts no more.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftq.base.ids import Index
from raftq.base.observability.logs import logger
from raftq.log.host.proposals.acks import Done, LogPosition, PreparedResponse
from raftq.log.host.proposals.coalesced import CoalescedProposals
from raftq.log.host.view import ReplicaView
from raftq.log.machine import Meta, Predicting
from raftq.log.raft import Command, Entry, Role

_log = logger("raftq.host")

PREDICTED_COMMANDS_MAX: Final = 16
"""A longer entry means that the leader is busy, and then a prediction only adds work."""

Prepare = Callable[[object, LogPosition], Sequence[PreparedResponse]]
"""Given a predicted reply, returns the responses that are certain to follow from it; perhaps none."""


def ignore_reply(_reply: object, _position: LogPosition | None) -> None:
    """The callback for a proposal's commands after the first, whose replies nobody gets."""


class PreparingCallback:
    """A proposer's callback that can also prepare its responses."""

    __slots__ = ("_done", "is_urgent", "prepare")

    def __init__(self, done: Done, prepare: Prepare, *, is_urgent: bool) -> None:
        self._done = done
        self.prepare = prepare
        self.is_urgent = is_urgent
        """Whether it is worth a prediction by itself, as the last proposal of an entry."""

    def __call__(self, reply: object, position: LogPosition | None) -> None:
        self._done(reply, position)


class PredictableEntry(NamedTuple):
    """An appended entry that is worth predicting."""

    position: LogPosition
    commands: Sequence[Command]
    coalesced: CoalescedProposals | None
    """The small publishes at the entry's start. None also if their responses wait until it is applied."""
    waiters: Sequence[Done]
    """The callbacks of the last commands."""

    def prepare(self, replies: Sequence[object]) -> list[PreparedResponse]:
        responses: list[PreparedResponse] = []
        first = len(replies) - len(self.waiters)
        if self.coalesced is not None and None not in replies[:first]:
            responses += self.coalesced.prepare(replies[:first], self.position)
        for done, reply in zip(self.waiters, replies[first:], strict=True):
            if reply is not None and isinstance(done, PreparingCallback):
                responses += done.prepare(reply, self.position)
        return responses


def as_candidate(
    position: LogPosition, commands: Sequence[Command], coalesced: CoalescedProposals | None, waiters: Sequence[Done]
) -> PredictableEntry | None:
    """Return the entry as one to predict, if it is short and ends with an urgent command or has coalesced ones."""
    if len(commands) > PREDICTED_COMMANDS_MAX:
        return None
    last = waiters[-1] if waiters else None
    if last is ignore_reply and len(commands) == 2:
        last = waiters[0]
    if isinstance(last, PreparingCallback) and last.is_urgent:
        return PredictableEntry(position, commands, None, waiters)  # The others must not delay it.
    return PredictableEntry(position, commands, coalesced, waiters) if coalesced else None


class Prediction(NamedTuple):
    """The replies to one entry, with None for those that are not predicted, and their responses."""

    position: LogPosition
    replies: Sequence[object]
    responses: Sequence[PreparedResponse]


class Predictor:
    """Predicts the replies to a leader's next entry to apply, and sends their responses early."""

    def __init__(
        self,
        group: ReplicaView,
        loop: AbstractEventLoop,
        candidate_at: Callable[[Index], PredictableEntry | None],
        on_respond: Callable[[Entry, Sequence[object]], None] | None,
    ) -> None:
        self._group = group
        self._loop = loop
        self._candidate_at = candidate_at
        self._on_respond = on_respond
        self._machine = group.machine if isinstance(group.machine, Predicting) else None
        self.prediction: Prediction | None = None
        self.answered = 0
        """The entries whose responses were sent early."""
        self.mismatches = 0

    def predict_soon(self, index: Index) -> None:
        """If the entry is the next to apply, predict it once this pass has sent what is waiting."""
        if index == self._group.applied_index + 1 and (found := self._candidate_at(index)):
            self._loop.call_soon(self._predict, found)

    def _predict(self, candidate: PredictableEntry) -> None:
        position = candidate.position
        index = position.index
        is_waiting = self._candidate_at(index) is candidate and index > self._group.raft.commit_index
        is_next = index == self._group.applied_index + 1  # Rule 1.
        if not is_waiting or not is_next or self._machine is None or self.mismatches:
            return
        meta = Meta(position.index, position.term, position.log_time, 0)
        try:
            replies = self._machine.predict(meta, candidate.commands)
            if replies is not None and (responses := candidate.prepare(replies)):
                self.prediction = Prediction(position, replies, responses)
        except Exception:  # Nothing has changed, so the responses wait until the entry is applied.
            _log.exception("prediction failed", group=self._group.group)

    def answer(self, entry: Entry) -> Prediction | None:
        """Write the responses to a committed entry, which must be applied next; None if it has none."""
        prediction, self.prediction = self.prediction, None
        assert prediction is not None
        if prediction.position.chain != entry.chain or self._group.raft.role is not Role.LEADER:
            return None  # Rule 2.
        if self._on_respond is not None:
            self._on_respond(entry, prediction.replies)
        self.answered += 1
        try:
            for response in prediction.responses:
                response.send()
            for response in prediction.responses:
                response.flush()
        except Exception:  # As in `respond`: a proposer's bug must not stop the group.
            _log.exception("proposal callback failed")
        return prediction

    def check(self, prediction: Prediction, replies: Sequence[object]) -> None:
        """Compare a prediction whose responses were sent with the replies that applying gave."""
        for predicted, reply in zip(prediction.replies, replies, strict=True):
            if predicted is not None and predicted != reply:
                self.mismatches += 1
                _log.error(
                    "an early response was wrong; this replica sends no more until it restarts",
                    group=self._group.group,
                    index=prediction.position.index,
                    sent=repr(predicted),
                    applied=repr(reply),
                )
