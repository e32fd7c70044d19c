"""Estimates when each recorded attempt reached a handler, and how long it was handled.

`raftq replay --consumers` needs these times to simulate the recorded consumers.

The log has only the delivery and the settlement. Between them, a prefetched message first waits behind
the earlier messages of its consumer:

    delivered          started             ended
        |---- buffer ----|---- handling ----|

The model of a consumer is a number of slots (concurrent handlers) that take its messages in the order of
delivery, perhaps one message of a key at a time. Given the model, the start of each message follows from the
ends of the others. The log does not name the model, so each consumer's session gets the one that explains it
best:

1. A model is ruled out if messages end that it has not started yet. That excludes too few slots, unless
   all messages take equally long.
2. Of the other models, the one with the most predictable handling times (the lowest entropy) wins. This is
   the maximum likelihood estimate: a wrong model mixes the waits into them. A time is compared only with
   its neighbors. Otherwise a slowdown would favor too few slots, whose times hide it.
3. If that does not decide, the model with fewer slots wins. One slot that ends a message every 10 ms looks
   like five that take 50 ms, but five slots would hardly be so evenly out of step. They can be in step,
   however. So if a consumer mostly ends all its messages at once, the model with more slots wins.
4. If all messages of a backlog take equally long, a consumer that prefetches five at a time repeats the
   timing of its acks every five messages, which favors five slots. But a message that came to an idle consumer
   waited for nothing. So the slots are reduced until the other messages are no slower than those.

Acks are sent in batches, so several messages may end at one time. Those that the model has not started by
then share the time of those that it has.

An estimate is doubtful if a model with very different handling times is nearly as good. If the user
knows the number of slots, the subscription is taken as one consumer with those, unless the sessions of
its only Raft group add up to that number already.

This module is pure. Times are microseconds.
"""

import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, islice, pairwise
from statistics import fmean, median
from typing import Final, NamedTuple

from raftq.base.limits import LAZY_ACK_US
from raftq.spark.pipeline.consumers.deferred_acks import deferred_us
from raftq.spark.pipeline.consumers.scripts import ACKED, DEAD, GIVEN_BACK, NACKED, RecordedAttempt

_SAMPLE_ATTEMPTS: Final = 1_500
"""Models are compared on this many consecutive attempts of a session."""
_EXACT_SLOTS_MAX: Final = 32
_SLOTS_GROWTH: Final = 1.15
"""Every number of slots up to `_EXACT_SLOTS_MAX` is tried, and larger ones in steps of this factor."""
_OVERTAKING_SHARE_MAX: Final = 0.02
"""This share of messages may break rule 1, as when a nack overtakes a buffered ack."""
_OBSERVATIONS_MIN: Final = 4
"""With fewer, the entropy means nothing, and the fewest slots that rule 1 allows are taken."""
_ENTROPY_MARGIN: Final = 0.03
"""A smaller difference, in nats, does not decide."""
_DOUBT_MARGIN: Final = 0.1
"""A smaller difference leaves a doubt."""
_DOUBT_FACTOR: Final = 1.2
"""Mean handling times are very different if one is this many times the other."""
_OVERTAKING_NATS: Final = 8
"""What each exception to rule 1 adds to a model's total entropy."""
_WINDOW_OBSERVATIONS: Final = 25
_TREND_OBSERVATIONS: Final = 5
_ENDS_AT_ONCE_MAX: Final = 3
"""If more messages end together on average, rule 2 compares a time with all others."""
_RESOLUTION_US: Final = 200
"""Times that differ by less are equal for rule 2."""
_UNQUEUED_FACTOR: Final = 1.15
_UNQUEUED_MAX: Final = 5
"""More such messages count enough in rule 2, and may be from a time when jobs were quicker."""
_KEY_SEARCH_MAX: Final = 64
"""How far a slot looks past messages whose key is busy. It bounds the work for each message."""
_UNDISTURBED_MIN: Final = 8
_HANDLED: Final = frozenset((ACKED, NACKED, DEAD))


class _ConsumerModel(NamedTuple):
    slots: int
    is_by_key: bool = False


class _ModelChoice(NamedTuple):
    model: _ConsumerModel
    is_doubtful: bool = False


class _HandlingObservation(NamedTuple):
    """A slot's time until an ack, in which it handled `messages` that took `handling` each."""

    handling: float
    messages: int


class _SimulatedConsumer:
    """Runs a model over the attempts of one session. Attempts are named by their position."""

    def __init__(self, attempts: Sequence[RecordedAttempt], model: _ConsumerModel) -> None:
        self.started: dict[int, int] = {}
        self.handling: dict[int, int] = {}
        self.observations: list[_HandlingObservation] = []
        self.overtakings = 0
        self.end_count = len({attempt.ended for attempt in attempts})
        self._attempts = attempts
        self._model = model
        self._buffer = OrderedDict[int, None]()
        self._running: set[int] = set()
        self._busy_keys: set[bytes] = set()
        self._previous_end = 0
        self._run()

    def _run(self) -> None:
        endings = defaultdict[int, list[int]](list)
        for position, attempt in enumerate(self._attempts):
            if attempt.ended is not None:
                endings[max(attempt.ended, _delivered(attempt))].append(position)
        end_times = sorted(endings, reverse=True)
        for position, attempt in enumerate(self._attempts):
            while end_times and end_times[-1] < _delivered(attempt):
                now = end_times.pop()
                self._end(endings[now], now)
            self._buffer[position] = None
            self._fill_slots(_delivered(attempt))
        for now in reversed(end_times):
            self._end(endings[now], now)

    def _fill_slots(self, now: int) -> None:
        while self._buffer and len(self._running) < self._model.slots:
            position = self._next_to_start()
            if position is None:
                return
            del self._buffer[position]
            self._running.add(position)
            self.started[position] = now
            key = self._attempts[position].key
            if key and self._model.is_by_key:
                self._busy_keys.add(key)

    def _next_to_start(self) -> int | None:
        for position in islice(self._buffer, _KEY_SEARCH_MAX):
            if self._attempts[position].key not in self._busy_keys:
                return position
        return None

    def _end(self, ending: list[int], now: int) -> None:
        handled = [position for position in ending if self._attempts[position].outcome in _HANDLED]
        running = [position for position in handled if position in self._running]
        unstarted = [position for position in handled if position not in self._running]
        if unstarted and not running:
            first = unstarted.pop(0)
            self.started[first] = max(_delivered(self._attempts[first]), self._previous_end)
            running.append(first)
            self.overtakings += 1
        for slot, first in enumerate(running):
            self._share_time([first, *unstarted[slot :: len(running)]], now)
        for position in ending:
            if position in self._running:
                self._running.remove(position)
                self._busy_keys.discard(self._attempts[position].key or b"")
            self._buffer.pop(position, None)
        self._previous_end = now
        self._fill_slots(now)

    def _share_time(self, in_sequence: list[int], now: int) -> None:
        """Divide a slot's time among messages that it handled in sequence. The first one's start is known."""
        start = self.started[in_sequence[0]]
        self.observations.append(_HandlingObservation((now - start) / len(in_sequence), len(in_sequence)))
        for turn, position in enumerate(in_sequence):
            start = max(start, _delivered(self._attempts[position]))
            self.started[position] = start
            self.handling[position] = (now - start) // (len(in_sequence) - turn)
            start += self.handling[position]


def _delivered(attempt: RecordedAttempt) -> int:
    assert attempt.delivered is not None
    return attempt.delivered


def _entropy(observations: Iterable[_HandlingObservation]) -> float:
    """The entropy of the observed ends, from the spacings of the sorted handling times (Vasicek's estimator).

    A spacing is scaled to the time that was observed. Otherwise a model could win merely by dividing
    that time among more messages.
    """
    ordered = sorted(observations, key=lambda observation: observation.handling)
    reach = max(math.isqrt(len(ordered)) // 2, 1)
    total = 0.0
    for position, observation in enumerate(ordered):
        low = ordered[max(position - reach, 0)]
        high = ordered[min(position + reach, len(ordered) - 1)]
        spacing = (high.handling - low.handling) * observation.messages
        total += math.log(max(spacing * len(ordered) / (2 * reach), _RESOLUTION_US))
    return total / len(ordered)


def _local_entropy(consumer: _SimulatedConsumer) -> float:
    """The entropy of a handling time, given those near it.

    It is the mean of two estimates. That within windows is misled by a gradual slowdown. That of the
    deviations from the latest times is noisy, and hardly notices a wait that changes slowly.
    """
    observations = consumer.observations
    if len(consumer.handling) > _ENDS_AT_ONCE_MAX * consumer.end_count:
        # Neighbors are then mostly copies of one time, which any model would predict.
        return _entropy(observations)
    windows = max(len(observations) // _WINDOW_OBSERVATIONS, 1)
    edges = [len(observations) * window // windows for window in range(windows + 1)]
    within_windows = fmean(_entropy(observations[start:stop]) for start, stop in pairwise(edges))
    times = [observation.handling for observation in observations]
    deviations = []
    for position, observation in enumerate(observations[1:], start=1):
        expected = median(times[max(position - _TREND_OBSERVATIONS, 0) : position])
        deviations.append(_HandlingObservation(observation.handling - expected, observation.messages))
    exceptions = _OVERTAKING_NATS * consumer.overtakings / len(observations)
    return (within_windows + _entropy(deviations)) / 2 + exceptions


def _most_in_flight(attempts: Iterable[RecordedAttempt]) -> int:
    changes = Counter[int]()
    for attempt in attempts:
        changes[_delivered(attempt)] += 1
        if attempt.ended is not None:
            changes[attempt.ended] -= 1
    return max(1, *accumulate(changes[time] for time in sorted(changes)))


def _sample(attempts: Sequence[RecordedAttempt]) -> Sequence[RecordedAttempt]:
    """The consecutive attempts with the most messages in flight. Where few are, all models agree."""
    starts = range(0, max(len(attempts) - _SAMPLE_ATTEMPTS, 0) + 1, _SAMPLE_ATTEMPTS)
    return max((attempts[start : start + _SAMPLE_ATTEMPTS] for start in starts), key=_most_in_flight)


def _is_in_step(attempts: Sequence[RecordedAttempt]) -> bool:
    """Whether messages that are delivered together mostly end together, and before the next delivery."""
    in_step = 0
    out_of_step = 0
    for earlier, later in pairwise(attempts):
        if earlier.ended == later.ended and earlier.delivered == later.delivered:
            continue
        if earlier.ended is not None and earlier.ended <= _delivered(later):
            in_step += 1
        else:
            out_of_step += 1
    return in_step > out_of_step


def _candidates(sample: Sequence[RecordedAttempt]) -> list[_ConsumerModel]:
    """The models that differ on this sample, in the order in which rule 3 prefers them."""
    in_flight = _most_in_flight(sample)
    counts = [1]
    while counts[-1] < in_flight:
        is_exact = counts[-1] < _EXACT_SLOTS_MAX
        larger = counts[-1] + 1 if is_exact else round(counts[-1] * _SLOTS_GROWTH)
        counts.append(min(larger, in_flight))
    if _is_in_step(sample):
        counts.reverse()
    models = [_ConsumerModel(slots) for slots in counts]
    by_key = defaultdict[bytes, list[RecordedAttempt]](list)
    for attempt in sample:
        if attempt.key:
            by_key[attempt.key].append(attempt)
    if any(_most_in_flight(same_key) > 1 for same_key in by_key.values()):
        models += [model._replace(is_by_key=True) for model in models if model.slots > 1]
    return models


def _unqueued(attempts: Sequence[RecordedAttempt]) -> list[int]:
    """The positions of the messages that were delivered when the consumer had no other."""
    positions = []
    busy_until = 0.0
    for position, attempt in enumerate(attempts):
        if _delivered(attempt) >= busy_until:
            positions.append(position)
        busy_until = max(busy_until, math.inf if attempt.ended is None else attempt.ended)
    return positions


def _fitted_to_unqueued(
    best: _ConsumerModel, fewer: list[_ConsumerModel], attempts: Sequence[RecordedAttempt]
) -> _ConsumerModel:
    """Reduce the slots until messages are no slower than those that came to an idle consumer (rule 4).

    `fewer` have fewer slots than the best model and no exception to rule 1. The largest is first.
    """
    firsts = _unqueued(attempts)
    times = _SimulatedConsumer(attempts, best).handling.values()
    if not times or len(firsts) > _UNQUEUED_MAX:
        return best
    typical = median(times)
    if fmean(abs(micros - typical) for micros in times) > LAZY_ACK_US:
        return best
    for model in [best, *fewer]:
        handling = _SimulatedConsumer(attempts, model).handling
        of_firsts = [handling[position] for position in firsts if position in handling]
        if not of_firsts or fmean(handling.values()) <= _UNQUEUED_FACTOR * median(of_firsts):
            break
    return model


def _most_predictable(entropies: Mapping[_ConsumerModel, float]) -> _ConsumerModel:
    good_enough = min(entropies.values()) + _ENTROPY_MARGIN
    return next(model for model, entropy in entropies.items() if entropy <= good_enough)


def _are_very_different(one: int, other: int) -> bool:
    return max(one, other) > _DOUBT_FACTOR * min(one, other)


def _has_slow_start(model: _ConsumerModel, attempts: Sequence[RecordedAttempt]) -> bool:
    """Whether the first message of a consumer that was never idle took far longer than the next ones.

    Ten slots that get a message every 200 ms end one every 200 ms, as does a single slot after a slow start.
    """
    if len(_unqueued(attempts)) > _UNQUEUED_MAX:
        return False
    earliest = _SimulatedConsumer(attempts, model).observations[:_WINDOW_OBSERVATIONS]
    times = [observation.handling for observation in earliest]
    return len(times) >= _OBSERVATIONS_MIN and times[0] > _DOUBT_FACTOR * max(times[1:])


def _choose_model(attempts: Sequence[RecordedAttempt]) -> _ModelChoice:
    sample = _sample(attempts)
    in_flight = _most_in_flight(sample)
    unlimited = _ConsumerModel(slots=len(attempts))
    if in_flight == 1:
        return _ModelChoice(unlimited)
    entropies: dict[_ConsumerModel, float] = {}
    total_handling: dict[_ConsumerModel, int] = {}
    exact: list[_ConsumerModel] = []
    for model in _candidates(sample):
        consumer = _SimulatedConsumer(sample, model)
        if consumer.overtakings > _OVERTAKING_SHARE_MAX * len(consumer.observations):
            continue
        total_handling[model] = sum(consumer.handling.values())
        if not consumer.overtakings:
            exact.append(model)
        if len(consumer.observations) >= _OBSERVATIONS_MIN:
            entropies[model] = _local_entropy(consumer)
    if not total_handling:
        return _ModelChoice(unlimited)
    if len(entropies) < len(total_handling):
        rivals = list(total_handling)
        best = min(rivals, key=lambda model: model.slots)
    else:
        best = _most_predictable(entropies)
        nearly_as_good = entropies[best] + _DOUBT_MARGIN
        rivals = [model for model, entropy in entropies.items() if entropy <= nearly_as_good]
        if best.slots not in {1, in_flight}:
            fewer = [model for model in exact if model.slots < best.slots]
            fewer.sort(key=lambda model: -model.slots)
            best = _fitted_to_unqueued(best, fewer, attempts[:_SAMPLE_ATTEMPTS])
    is_doubtful = any(_are_very_different(total_handling[best], total_handling[rival]) for rival in rivals)
    return _ModelChoice(best, is_doubtful or _has_slow_start(best, attempts[:_SAMPLE_ATTEMPTS]))


def _estimate_with(choice: _ModelChoice, attempts: Sequence[RecordedAttempt]) -> list[RecordedAttempt]:
    consumer = _SimulatedConsumer(attempts, choice.model)
    return [
        attempt._replace(
            started=consumer.started.get(position),
            handling=consumer.handling.get(position),
            is_doubtful=choice.is_doubtful,
        )
        for position, attempt in enumerate(attempts)
    ]


def _without_deferral(attempts: Sequence[RecordedAttempt], positions: list[int]) -> list[RecordedAttempt]:
    """The attempts of one group, with each ack at the time when it was probably sent."""
    of_group = [attempts[position] for position in positions]
    deferred = deferred_us(of_group)
    return [
        attempt._replace(ended=max(attempt.ended - deferred[attempt.ended], _delivered(attempt)))
        if attempt.outcome == ACKED and attempt.ended in deferred
        else attempt
        for attempt in of_group
    ]


def _without_other_groups(attempts: list[RecordedAttempt]) -> list[RecordedAttempt]:
    """Take off the wait behind the messages that a consumer has prefetched from other Raft groups.

    A consumer has a session in each group, and the log does not say which of them belong together. But
    the messages of one delivery follow each other in its buffer. So a message that started when another of
    its delivery ended is undisturbed, and the others of a backlog are scaled to the mean of those.
    """
    first_ends: dict[tuple[int, int], int] = {}
    for attempt in attempts:
        if attempt.ended is not None:
            delivery = (attempt.partition, attempt.delivery)
            first_ends[delivery] = min(attempt.ended, first_ends.get(delivery, attempt.ended))
    undisturbed: list[int] = []
    disturbed: dict[int, int] = {}
    for position, attempt in enumerate(attempts):
        if attempt.started is None or attempt.handling is None:
            continue
        if attempt.started >= first_ends[attempt.partition, attempt.delivery]:
            undisturbed.append(attempt.handling)
        elif attempt.due is not None and attempt.due < _delivered(attempt):
            disturbed[position] = attempt.handling
    if len(undisturbed) < _UNDISTURBED_MIN or not any(disturbed.values()):
        return attempts
    excess_share = max(1 - fmean(undisturbed) / fmean(disturbed.values()), 0)
    corrected = list(attempts)
    for position, handling in disturbed.items():
        started = attempts[position].started
        assert started is not None
        excess = round(handling * excess_share)
        corrected[position] = attempts[position]._replace(started=started + excess, handling=handling - excess)
    return corrected


def _doubted_if_waiting(attempt: RecordedAttempt) -> RecordedAttempt:
    """Mark the estimate of an attempt that waited long as doubtful.

    A wait shows that the slots were all busy, and the log does not say with which group's messages.
    """
    if not attempt.session or attempt.due is None or attempt.started is None or not attempt.handling:
        return attempt
    with_wait = attempt.started - attempt.due + attempt.handling
    if _are_very_different(attempt.handling, with_wait):
        return attempt._replace(is_doubtful=True)
    return attempt


def _with_known_slots(estimated: list[RecordedAttempt], slots: int) -> list[RecordedAttempt]:
    """Estimate again, for a subscription that had this many slots in all.

    The result is doubtful only if it contradicts an estimate that was not.
    """
    has_one_group = len({attempt.group for attempt in estimated}) == 1
    if has_one_group and busy_slots(estimated) == slots:
        return [attempt._replace(is_doubtful=False) for attempt in estimated]
    # The messages of a consumer that has died must not keep the slots of its successor.
    positions = [at for at, attempt in enumerate(estimated) if attempt.handling is not None]
    handled = [estimated[position] for position in positions]
    pooled = _estimate_with(_ModelChoice(_pooled_model(handled, slots)), handled)
    is_contradicted = not any(attempt.is_doubtful for attempt in handled) and _are_very_different(
        sum(attempt.handling or 0 for attempt in handled), sum(attempt.handling or 0 for attempt in pooled)
    )
    corrected = list(estimated)
    for position, attempt in zip(positions, pooled, strict=True):
        corrected[position] = attempt._replace(is_doubtful=is_contradicted)
    return corrected


def _pooled_model(attempts: Sequence[RecordedAttempt], slots: int) -> _ConsumerModel:
    """The better of the two models with this many slots."""
    if len(attempts) < _OBSERVATIONS_MIN:
        return _ConsumerModel(slots)
    sample = _sample(attempts)
    entropies: dict[_ConsumerModel, float] = {}
    for model in (_ConsumerModel(slots), _ConsumerModel(slots, is_by_key=True)):
        consumer = _SimulatedConsumer(sample, model)
        is_measurable = len(consumer.observations) >= _OBSERVATIONS_MIN
        entropies[model] = _local_entropy(consumer) if is_measurable else math.inf
    return _most_predictable(entropies)


def estimate(attempts: Sequence[RecordedAttempt], slots: int | None = None) -> list[RecordedAttempt]:
    """Add the estimates to the attempts of one subscription, which must be in the order of delivery.

    `slots` is the number that all its consumers had together, if that is known.
    `handling` stays None unless a handler ended the attempt.
    """
    by_group = defaultdict[int, list[int]](list)
    for position, attempt in enumerate(attempts):
        # A worker can prefetch and requeue thousands of a hot key's messages, none of which has had a slot.
        if attempt.outcome != GIVEN_BACK:
            by_group[attempt.group].append(position)
    estimated = list(attempts)
    for positions in by_group.values():
        sessions = defaultdict[object, dict[int, RecordedAttempt]](dict)
        for position, attempt in zip(positions, _without_deferral(attempts, positions), strict=True):
            # An SQS-style lease has no session. Only the messages of one receive are known to share a consumer.
            consumer = attempt.session or (attempt.partition, attempt.delivery)
            sessions[consumer][position] = attempt
        for session in sessions.values():
            of_session = list(session.values())
            results = _estimate_with(_choose_model(of_session), of_session)
            for position, result in zip(session, results, strict=True):
                estimated[position] = result
    if len(by_group) > 1:
        estimated = list(map(_doubted_if_waiting, _without_other_groups(estimated)))
    return estimated if slots is None else _with_known_slots(estimated, slots)


def estimate_after(
    earlier: Sequence[RecordedAttempt], attempts: Sequence[RecordedAttempt], slots: int | None
) -> list[RecordedAttempt]:
    """As `estimate`, for deliveries that may have waited behind the `earlier` ones, which have estimates."""
    if not attempts:
        return []
    start = _delivered(attempts[0])
    # What these waited for is left out, so each is taken as delivered when its wait was over.
    in_flight = [
        attempt._replace(delivered=start if attempt.started is None else min(attempt.started, start))
        for attempt in earlier
        if attempt.ended is None or attempt.ended > start
    ]
    return estimate([*sorted(in_flight, key=_delivered), *attempts], slots)[len(in_flight) :]


def busy_slots(attempts: Iterable[RecordedAttempt]) -> int:
    """How many slots handled these estimated attempts.

    That is the number that were usually busy while messages waited. The peak would be too high, because a
    late ack makes two messages of one slot overlap. It is the only figure if no message ever waited.
    """
    busy_changes = Counter[int]()
    waiting_changes = Counter[int]()
    for attempt in attempts:
        if attempt.started is None or attempt.handling is None:
            continue
        busy_changes[attempt.started] += 1
        busy_changes[attempt.started + attempt.handling] -= 1
        if attempt.due is not None:
            waiting_changes[attempt.due] += 1
            waiting_changes[attempt.started] -= 1
    busy = 0
    peak = 0
    waiting = 0
    micros_by_busy = Counter[int]()
    for time, following in pairwise(sorted(busy_changes.keys() | waiting_changes.keys())):
        busy += busy_changes[time]
        waiting += waiting_changes[time]
        peak = max(peak, busy)
        if busy and waiting:
            micros_by_busy[busy] += following - time
    return max(micros_by_busy, key=micros_by_busy.__getitem__, default=peak)
