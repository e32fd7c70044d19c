"""Turns a message's recorded deliveries into a script, which a consumer of `raftq replay --consumers` follows.

Times are microseconds. A script has a step for each attempt that reached a handler. Its last step
always settles the message, because a replay ends only when the subscription is empty:

| in the recording                                  | in the script                                    |
|---------------------------------------------------|--------------------------------------------------|
| acked, nacked or dead-lettered by a handler       | the same, after its handling time                |
| aborted while it ran                              | a nack after its handling time                   |
| requeued, also from a prefetch buffer             | no step; the wait goes on                        |
| expired, or postponed                             | a nack after the typical handling time           |
| dead-lettered when it expired or was requeued     | a reject after the typical handling time         |
| dead-lettered, and redriven later                 | a nack that lasts until the redrive              |
| still in flight or waiting at the end             | an ack after the typical handling time           |
| discarded or dead-lettered while it waited        | an ack or a reject at once                       |
| not yet due at the end, or not in the subscription | an ack at once                                  |
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

ACKED: Final = "acked"
NACKED: Final = "nacked"
EXPIRED: Final = "expired"
REQUEUED: Final = "requeued"
DEAD: Final = "dead"
OPEN: Final = "open"
"""These are the outcomes of the table `attempts`. The next ones, and `DEAD`, end a wait without a delivery."""
WAITING: Final = "waiting"
SCHEDULED: Final = "scheduled"
DISCARDED: Final = "discarded"

GIVEN_BACK: Final = "given back"
"""The table calls this `nacked`, but the consumer returned the message unhandled, to be ready at once."""
ABANDONED: Final = "abandoned"
"""The table calls this `dead`, but no handler ended the attempt: it expired or was requeued."""


class RecordedAttempt(NamedTuple):
    """A recorded delivery, or without `delivered` a wait that led to none. None is an unknown time."""

    partition: int
    offset: int
    outcome: str
    sent: int | None
    due: int | None
    delivered: int | None
    ended: int | None
    error: str = ""
    key: bytes | None = None
    group: int = 0
    session: int = 0
    """The consumer's id in its Raft group, or 0 for an SQS-style lease."""
    delivery: int = 0
    started: int | None = None
    """When it reached a handler, by estimate."""
    handling: int | None = None
    is_doubtful: bool = False
    """Whether the log also fits a very different handling time."""


class ScriptAction(Enum):
    """How a step ends."""

    ACK = auto()
    NACK = auto()
    DEAD_LETTER = auto()


class ScriptStep(NamedTuple):
    """One attempt to play: handle for `hold` microseconds, then act. `due` and `left` enclose its recorded wait."""

    action: ScriptAction
    hold: int = 0
    error: str = ""
    retry_delay: int = 0
    due: int | None = None
    left: int | None = None
    is_recorded: bool = False
    """Whether the recording has a wait to compare with: the attempt reached a handler there."""
    is_assumed: bool = False
    """Whether `hold` is the typical handling time, for want of a recorded one."""

    @property
    def is_left_waiting(self) -> bool:
        """Whether the message was due, and still waited for this attempt when the recording ended."""
        return self.is_assumed and not self.is_recorded and self.due is not None


def own_delay(attempts: Sequence[RecordedAttempt]) -> int | None:
    """How long after its send the message was due; None unless it was delivered, or is left waiting."""
    first = attempts[0] if attempts else None
    if first is None or (first.delivered is None and first.outcome != WAITING):
        return None
    if first.due is None or first.sent is None:
        return 0
    return max(first.due - first.sent, 0)


def due_from(attempts: Sequence[RecordedAttempt], start: int) -> list[RecordedAttempt]:
    """The attempts of a message that was sent before `start`, as if it had been sent then."""
    return [attempt._replace(sent=start, due=max(attempt.due or start, start)) for attempt in attempts]


def scaled(micros: int, speed: float | None) -> int:
    """The time until something arrives, in a replay at this speed. None is the speed "max"."""
    return 0 if speed is None else round(micros / speed)


def script_of(attempts: Sequence[RecordedAttempt], *, typical: int, speed: float | None) -> list[ScriptStep]:
    """The script for a message's attempts, which are in order and have their estimates."""
    steps: list[ScriptStep] = []
    waiting_since: int | None = None
    for position, attempt in enumerate(attempts):
        if waiting_since is None:
            waiting_since = attempt.due
        if attempt.outcome in {REQUEUED, GIVEN_BACK}:
            continue
        following = attempts[position + 1] if position + 1 < len(attempts) else None
        if attempt.delivered is None:
            step = _undelivered(attempt, typical)
        else:
            step = _delivered(attempt, typical)
        if following is not None and attempt.outcome != ACKED:
            retry_delay = _retry_delay(attempt, following, step.hold, speed)
            step = step._replace(action=ScriptAction.NACK, retry_delay=retry_delay)
        if attempt.outcome != SCHEDULED:
            step = step._replace(due=waiting_since)
        steps.append(step)
        if step.action is not ScriptAction.NACK:
            return steps
        waiting_since = None
    if not attempts:
        return [ScriptStep(ScriptAction.ACK)]
    return [*steps, ScriptStep(ScriptAction.ACK, hold=typical, due=waiting_since, is_assumed=True)]


def _undelivered(attempt: RecordedAttempt, typical: int) -> ScriptStep:
    if attempt.outcome == WAITING:
        return ScriptStep(ScriptAction.ACK, hold=typical, is_assumed=True)
    action = ScriptAction.DEAD_LETTER if attempt.outcome == DEAD else ScriptAction.ACK
    return ScriptStep(action, error=attempt.error, left=attempt.ended)


def _delivered(attempt: RecordedAttempt, typical: int) -> ScriptStep:
    actions = {
        ACKED: ScriptAction.ACK,
        OPEN: ScriptAction.ACK,
        DEAD: ScriptAction.DEAD_LETTER,
        ABANDONED: ScriptAction.DEAD_LETTER,
    }
    return ScriptStep(
        actions.get(attempt.outcome, ScriptAction.NACK),
        hold=typical if attempt.handling is None else attempt.handling,
        error=attempt.error,
        left=attempt.delivered if attempt.started is None else attempt.started,
        is_recorded=True,
        is_assumed=attempt.handling is None,
    )


def _retry_delay(attempt: RecordedAttempt, following: RecordedAttempt, hold: int, speed: float | None) -> int:
    """The delay before the next attempt. The recorded one includes a consumer's own backoff, unlike any option."""
    # Waiting for a retry that the recording never made could keep a replay running for days.
    if following.delivered is None or following.due is None or attempt.ended is None:
        return 0
    delay = max(following.due - attempt.ended, 0)
    if attempt.outcome in {DEAD, ABANDONED}:
        return scaled(delay, speed)  # A redrive is scaled like a send.
    if attempt.outcome == EXPIRED and attempt.delivered is not None:
        # Its consumer was probably gone. The message stayed away until the expiry, but no handler had it.
        return delay + max(attempt.ended - attempt.delivered - hold, 0)
    return delay
