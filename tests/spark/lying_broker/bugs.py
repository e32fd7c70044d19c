"""The table of planted bugs. Each is a change of a few lines that breaks a promise about deliveries."""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from lying_broker import scenarios


class Rule(Enum):
    """The rule of the audit that a bug breaks. It is noted before the audit first sees the bug."""

    BALANCE = "the balance"
    KEY_ORDER = "order by key"
    DUE_TIMES = "due times"
    DELIVERY_LIMITS = "delivery limits"
    IN_FLIGHT_LIMITS = "limits in flight"
    BLAME = "blame"
    DEADLINES = "deadlines"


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
    lost_consumer: Callable | None = None
    """It runs first, with the cluster and the ledger's path, and leaves a consumer that has crashed or frozen."""
    runs_in_ci: bool = False
    was_missed_at_first: bool = False
    """Whether the audit passed the bug when it first saw it. A later fix does not change this."""


BUGS = (
    Bug(
        name="leading_wildcard_needs_a_word",
        file="base/filters/__init__.py",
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
        file="broker/queue/administration/expiry.py",
        right="partition.annul(start, stop)",
        wrong="partition.annul(start, stop + 1)",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.nack_the_neighbour_of_an_expired_message,
        promised=["lasting"],
        broken=[],
    ),
    Bug(
        name="ack_is_cumulative",
        file="broker/queue/consuming/settle.py",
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
        file="broker/queue/administration/cancelling.py",
        right="list(partition.timers.scheduled.waiting.covered(*part))",
        wrong="[part]",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.cancel_too_late,
        promised=["due"],
        broken=[],
        runs_in_ci=True,
        was_missed_at_first=True,
    ),
    Bug(
        name="overflow_drops_one_too_many",
        file="broker/queue/consuming/eviction.py",
        right="fitting(start, stop, message_bytes - 1) + 1",
        wrong="fitting(start, stop, message_bytes) + 1",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        scenario=scenarios.overflow_by_exactly_one_message,
        promised=["b", "c", "d"],
        broken=["c", "d"],
        runs_in_ci=True,
        was_missed_at_first=True,
    ),
    Bug(
        name="snapshot_forgets_retries",
        file="broker/queue/snapshots/encoding.py",
        right="        yield from subscription.delayed.restore(delayed)\n",
        wrong="",
        chosen_by=Chooser.BLIND,
        breaks=Rule.BALANCE,
        before_restart=scenarios.leave_a_retry_in_a_snapshot,
        scenario=scenarios.wait_for_the_retry,
        promised=["retried", "new"],
        broken=["new"],
        runs_in_ci=True,
        was_missed_at_first=True,
    ),
    Bug(
        name="move_forgets_dead_letters",
        file="broker/queue/snapshots/encoding.py",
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
        file="broker/queue/administration/operations.py",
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
        file="broker/queue/consuming/requeueing.py",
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
        file="broker/queue/consuming/requeueing.py",
        right="if not due and backs_off:",
        wrong="if backs_off:",
        chosen_by=Chooser.BLIND,
        breaks=Rule.DUE_TIMES,
        scenario=scenarios.nack_with_a_delay_beyond_the_backoff,
        promised=[[], ["later"]],
        broken=[["later"], []],
    ),
    Bug(
        name="retry_does_not_block_its_key",
        file="broker/queue/ordering/fair.py",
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
        file="broker/queue/ordering/fair.py",
        right="served = min(left, self._room(backlog), self._waiting(backlog))",
        wrong="served = min(left, self._waiting(backlog))",
        chosen_by=Chooser.BLIND,
        breaks=Rule.IN_FLIGHT_LIMITS,
        scenario=scenarios.receive_from_the_only_busy_key,
        promised=2,
        broken=3,
    ),
    Bug(
        name="filter_drops_every_tenth_message",
        file="broker/queue/producing/filtering.py",
        right="        if mask >> position & 1:\n            subscription.ready_queue.publish(",
        wrong=(
            "        if offset % 10 == 9:\n"
            "            subscription.finish_filtered(edges, 1)\n"
            "        elif mask >> position & 1:\n"
            "            subscription.ready_queue.publish("
        ),
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.send_ten_that_match_a_filter,
        promised=10,
        broken=9,
    ),
    Bug(
        name="key_order_ignores_messages_in_flight",
        file="broker/queue/ordering/per_key.py",
        right="if first is not None and not self._outstanding.has(key) and",
        wrong="if first is not None and",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.KEY_ORDER,
        scenario=scenarios.receive_one_key_three_times,
        promised=1,
        broken=3,
    ),
    Bug(
        name="dedup_window_is_halved",
        file="broker/queue/producing/delivery_options.py",
        right="window = partition.config.dedup_window_us",
        wrong="window = partition.config.dedup_window_us // 2",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.repeat_an_id_late_in_the_window,
        promised=["original"],
        broken=["original", "duplicate"],
    ),
    Bug(
        name="short_delay_is_ignored",
        file="broker/queue/producing/delivery_options.py",
        right="for run in dues if run[0] > ready_until]",
        wrong="for run in dues if run[0] > ready_until + 5_000_000]",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.DUE_TIMES,
        scenario=scenarios.send_with_a_short_delay,
        promised=[[], ["soon"]],
        broken=[["soon"], []],
    ),
    Bug(
        name="time_to_live_is_halved",
        file="broker/queue/producing/delivery_options.py",
        right="clock.now + min(lifetimes) if",
        wrong="clock.now + min(lifetimes) // 2 if",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.receive_late_in_the_time_to_live,
        promised=["fresh"],
        broken=[],
    ),
    Bug(
        name="purge_reaches_every_subscription",
        file="broker/queue/administration/sweeps.py",
        right="        messages = self._partition.discard_all(self._subscription, self._next_waiting(), PURGED)\n",
        wrong=(
            "        for each in self._partition.subscriptions.values():\n"
            "            gone = self._state.withdraw(self._partition, each, 0, self._progress.stop)\n"
            "            self._partition.discard_all(each, gone, PURGED)\n"
            "        messages = len(self._next_waiting())\n"
        ),
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.purge_one_of_two_subscriptions,
        promised=[[], ["invoice"]],
        broken=[[], []],
    ),
    Bug(
        name="transaction_forgets_its_acks",
        file="broker/queue/consuming/transactions.py",
        right="    if command.items:\n",
        wrong="    if command.items and not command.stamps:\n",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.ack_in_a_transaction,
        promised=["output"],
        broken=["input", "output"],
    ),
    Bug(
        name="sqs_retention_starts_early",
        file="broker/queue/producing/delivery_options.py",
        right="return [(clock.now, base, base + header.count)]",
        wrong="return [(clock.now - 30_000_000, base, base + header.count)]",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.receive_late_in_an_sqs_retention,
        promised=["retained"],
        broken=[],
    ),
    Bug(
        name="forwarding_assumes_arrival",
        file="broker/queue/administration/operations.py",
        right="if before is not None and before.has_arrived_before(command.shipment):",
        wrong="if before is not None:",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BALANCE,
        scenario=scenarios.forward_to_a_full_queue,
        promised=["earlier", "rejected"],
        broken=["earlier"],
    ),
    Bug(
        name="limit_in_flight_is_per_receive",
        file="broker/queue/state/throttle.py",
        right="min(self.limits.in_flight - in_flight, self._tokens())",
        wrong="min(self.limits.in_flight, self._tokens())",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.IN_FLIGHT_LIMITS,
        scenario=scenarios.receive_twice_without_an_ack,
        promised=3,
        broken=4,
    ),
    Bug(
        name="pause_is_ignored",
        file="broker/queue/state/throttle.py",
        right=("        if self.limits.is_paused:\n            return 0\n        return max("),
        wrong="        return max(",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.IN_FLIGHT_LIMITS,
        scenario=scenarios.receive_from_a_paused_queue,
        promised=[],
        broken=["held back"],
    ),
    Bug(
        name="own_pause_is_ignored",
        file="broker/queue/state/partition.py",
        right="limits_of(subscription.config, self.number)",
        wrong="limits_of(self.config, self.number)",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.IN_FLIGHT_LIMITS,
        scenario=scenarios.receive_from_a_paused_subscription,
        promised=[],
        broken=["held back"],
    ),
    Bug(
        name="delivery_limit_is_one_too_high",
        file="broker/queue/state/partition.py",
        right="else config.delivery_limit",
        wrong="else config.delivery_limit + 1",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.DELIVERY_LIMITS,
        scenario=scenarios.fail_until_dead,
        promised=2,
        broken=3,
    ),
    Bug(
        name="crash_blames_every_message",
        file="broker/queue/consuming/session_commands.py",
        right="effects += blame_oldest(state, meta, held, failure)",
        wrong="effects += requeue_rest(state, meta, held, failure)",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BLAME,
        scenario=scenarios.receive_what_survives,
        promised=["second", "third"],
        broken=[],
        lost_consumer=scenarios.crash_with_three,
        runs_in_ci=True,
        was_missed_at_first=True,
    ),
    Bug(
        name="crash_blames_no_message",
        file="broker/queue/consuming/session_commands.py",
        right="if requeueing.blamed < held.delivery:",
        wrong="if requeueing.blamed > held.delivery:",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BLAME,
        scenario=scenarios.receive_what_survives,
        promised=["second", "third"],
        broken=["oldest", "second", "third"],
        lost_consumer=scenarios.crash_with_three,
        was_missed_at_first=True,
    ),
    Bug(
        name="freeze_blames_prefetched_messages",
        file="broker/queue/consuming/requeueing.py",
        right="if held.flight.started is not None:",
        wrong="if held.flight.started:",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.BLAME,
        scenario=scenarios.receive_what_survives,
        promised=["oldest", "second", "third"],
        broken=["second", "third"],
        lost_consumer=scenarios.freeze_with_three_prefetched,
        was_missed_at_first=True,
    ),
    Bug(
        name="extension_counts_from_delivery",
        file="broker/queue/consuming/settle.py",
        right="held, meta.log_time, command.visibility)",
        wrong="held, held.flight.since, command.visibility)",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.DEADLINES,
        scenario=scenarios.extend_late,
        promised=[],
        broken=["job"],
        runs_in_ci=True,
        was_missed_at_first=True,
    ),
    Bug(
        name="long_job_is_not_kept_alive",
        file="broker/queue/consuming/settle.py",
        right="command.visibility > held.flight.deadline:",
        wrong="command.visibility < held.flight.deadline:",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.DEADLINES,
        scenario=scenarios.handle_for_longer_than_the_timeout,
        promised=[],
        broken=["job"],
        was_missed_at_first=True,
    ),
    Bug(
        name="lease_timeout_counts_from_delivery",
        file="broker/queue/consuming/lease_changes.py",
        right="held, meta.log_time, visibility=change.action)",
        wrong="held, held.flight.since, visibility=change.action)",
        chosen_by=Chooser.INFORMED,
        breaks=Rule.DEADLINES,
        scenario=scenarios.set_the_timeout_of_a_lease_late,
        promised=0,
        broken=1,
        was_missed_at_first=True,
    ),
)
