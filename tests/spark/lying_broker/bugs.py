"""The table of planted bugs. Each is a change of one or two lines that breaks a promise about deliveries."""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from lying_broker import scenarios


class Rule(Enum):
    """The rule of the audit that a bug breaks. It is noted before the audit first sees the bug."""

    BALANCE = "each stored message is acknowledged, dead, discarded or waiting, with a true reason"
    KEY_ORDER = "order by key"
    DUE_TIMES = "due times"
    DELIVERY_LIMITS = "delivery limits"
    IN_FLIGHT_LIMITS = "limits in flight"


class Chooser(Enum):
    BLIND = "someone who had not read the audit's checks"
    INFORMED = "someone who knew them"


class Bug(NamedTuple):
    name: str
    file: str
    """A path in the package, in which `right` occurs once and is replaced by `wrong`."""
    right: str
    wrong: str
    chosen_by: Chooser
    breaks: Rule
    scenario: Callable
    promised: object
    """What the scenario returns without the bug. It must survive a round trip through JSON."""
    broken: object
    """What it returns with the bug."""
    before_restart: Callable | None = None
    """Client calls that run first. The node is then killed, and starts from its last snapshot."""
    runs_in_ci: bool = False


BUGS = (
    Bug(
        name="leading_wildcard_needs_a_word",
        file="filters/__init__.py",
        right="        self._start |= (self._start & self._any_words) << 1\n",
        wrong="",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.filter_with_a_leading_wildcard,
        promised=["order.paid", "paid"],
        broken=["order.paid"],
        runs_in_ci=True,
    ),
    Bug(
        name="expiry_reaches_the_next_message",
        file="queue/administration/expiry.py",
        right="partition.bounds.annul(start, stop)",
        wrong="partition.bounds.annul(start, stop + 1)",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.nack_the_neighbour_of_an_expired_message,
        promised=["lasting"],
        broken=[],
    ),
    Bug(
        name="ack_is_cumulative",
        file="queue/consuming/settle.py",
        right="taken = cut(flight.held, item.start, item.stop)",
        wrong="taken = cut(flight.held, 0, item.stop)",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.ack_out_of_order,
        promised=["slow", "last"],
        broken=["last"],
    ),
    Bug(
        name="cancel_takes_ready_messages",
        file="queue/administration/cancelling.py",
        right="list(partition.timers.scheduled.waiting.covered(*part))",
        wrong="[part]",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.cancel_too_late,
        promised=["due"],
        broken=[],
    ),
    Bug(
        name="overflow_drops_one_too_many",
        file="queue/consuming/eviction.py",
        right="fitting(start, stop, message_bytes - 1) + 1",
        wrong="fitting(start, stop, message_bytes) + 1",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.overflow_by_exactly_one_message,
        promised=["b", "c", "d"],
        broken=["c", "d"],
    ),
    Bug(
        name="snapshot_forgets_retries",
        file="queue/snapshots/encoding.py",
        right="        yield from subscription.delayed.restore(delayed)\n",
        wrong="",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        before_restart=scenarios.leave_a_retry_in_a_snapshot,
        scenario=scenarios.wait_for_the_retry,
        promised=["retried", "new"],
        broken=["new"],
    ),
    Bug(
        name="move_forgets_dead_letters",
        file="queue/snapshots/encoding.py",
        right="        yield from subscription.dead.restore(dead)\n",
        wrong="",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.redrive_after_a_move,
        promised=["rejected", "waiting"],
        broken=["waiting"],
    ),
    Bug(
        name="redrive_keeps_failures",
        file="queue/administration/operations.py",
        right="span.delivery_count, 0, span.history)",
        wrong="span.delivery_count, span.delivery_count, span.history)",
        chosen_by=Chooser.BLIND,
        breaks=Rule.DELIVERY_LIMITS,
        scenario=scenarios.fail_again_after_a_redrive,
        promised=[3, 3],
        broken=[3, 1],
        runs_in_ci=True,
    ),
    Bug(
        name="timeout_is_no_failure",
        file="queue/consuming/requeueing.py",
        right='AttemptEnd(EXPIRED, "", counts=True)',
        wrong='AttemptEnd(EXPIRED, "", counts=held.flight.started is not None)',
        chosen_by=Chooser.BLIND,
        breaks=Rule.DELIVERY_LIMITS,
        scenario=scenarios.time_out_four_times,
        promised=2,
        broken=4,
    ),
    Bug(
        name="backoff_replaces_the_delay_of_a_nack",
        file="queue/consuming/requeueing.py",
        right="if not due and ending.counts and partition.config.backoff_us:",
        wrong="if ending.counts and partition.config.backoff_us:",
        chosen_by=Chooser.BLIND,
        breaks=Rule.DUE_TIMES,
        scenario=scenarios.nack_with_a_delay_beyond_the_backoff,
        promised=[[], ["later"]],
        broken=[["later"], []],
    ),
    Bug(
        name="retry_does_not_block_its_key",
        file="queue/ordering/fair.py",
        right="(backlog.outstanding and backlog not in self._taking)",
        wrong="(backlog.outstanding > backlog.retrying and backlog not in self._taking)",
        chosen_by=Chooser.BLIND,
        breaks=Rule.KEY_ORDER,
        scenario=scenarios.retry_the_first_of_a_key_in_a_fair_queue,
        promised=["first", "second"],
        broken=["second", "first"],
        runs_in_ci=True,
    ),
    Bug(
        name="only_key_ignores_its_limit",
        file="queue/ordering/fair.py",
        right="served = min(left, self._room(backlog), self._waiting(backlog))",
        wrong="served = min(left, self._waiting(backlog))",
        chosen_by=Chooser.BLIND,
        breaks=Rule.IN_FLIGHT_LIMITS,
        scenario=scenarios.receive_from_the_only_busy_key,
        promised=2,
        broken=3,
    ),
)
