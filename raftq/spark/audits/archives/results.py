"""Schedules the tasks of a log archive's audit, reusing the results that earlier audits have saved.

The archive consists of intervals: a Raft group's snapshot and the entries after it. `audit` takes their results
from here as one stream, in log order.

Planning sorts each part (the audited range of an interval) into one of three kinds:

    damaged   Its file of offsets is missing or altered, which is already its outcome.
    pending   A task must read it, because it has no saved result or its files have changed since.
    current   Its saved result stands.

Planning discards the saved results that it loads, and `stream` loads them again, a few at a time.
Otherwise the driver's memory would grow with the archive.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from raftq.errors import Corrupted
from raftq.spark.archived_logs.parts import IntervalPart, PartKey
from raftq.spark.audits.archives.cache import CachedResult, ResultCache
from raftq.spark.audits.archives.parts import IntervalOutcome, check_part
from raftq.spark.tasks import TaskRunner

_THREADS: Final = 16


class IntervalResults:
    """The results of the intervals of one audit, whether saved or new.

    Construction plans the work, which needs no Spark. Methods raise what the store raises.
    """

    def __init__(self, parts: Sequence[IntervalPart], cache: ResultCache) -> None:
        self.parts = parts
        self.pending: dict[PartKey, IntervalPart] = {}
        """The parts that must be read."""
        self.audited_count = 0
        """How many parts were checked so far, and not only compared with their checksums."""
        self._cache = cache
        self._damaged: dict[PartKey, IntervalOutcome] = {}
        with ThreadPoolExecutor(_THREADS) as pool:
            for part, damage in zip(parts, pool.map(_check_offsets_file, parts), strict=True):
                if damage is not None:
                    self._damaged[part.key] = damage
            intact = [part for part in parts if part.key not in self._damaged]
            for part, is_current in zip(intact, pool.map(self._is_current, intact), strict=True):
                if not is_current:
                    self.pending[part.key] = part

    def _is_current(self, part: IntervalPart) -> bool:
        return self._cache.load(part).is_current

    def stream(
        self, tasks: TaskRunner, progress: Callable[[str, int], None]
    ) -> Iterator[tuple[IntervalPart, IntervalOutcome]]:
        """Yield every part with its outcome, in the order of `parts`, and save the new outcomes."""
        # Both sources of outcomes are lazy and in the order of `parts`, so the loop takes the next of either.
        new_outcomes = tasks.stream(map(self._task, self.pending.values()))
        done = 0
        with ThreadPoolExecutor(_THREADS) as pool:
            not_current = self.pending.keys() | self._damaged.keys()
            windows = tasks.windows(part for part in self.parts if part.key not in not_current)
            saved_results = (saved for window in windows for saved in pool.map(self._cache.load, window))
            for part in self.parts:
                if part.key in self._damaged:
                    outcome = self._damaged[part.key]
                elif part.key in self.pending:
                    progress("reading intervals", done)
                    outcome = next(new_outcomes)
                    done += 1
                    self._cache.save(part, outcome)
                else:
                    outcome = self._outcome_of_saved(part, next(saved_results), tasks)
                yield part, outcome
        progress("joining intervals", done)

    def _outcome_of_saved(self, part: IntervalPart, saved: CachedResult, tasks: TaskRunner) -> IntervalOutcome:
        if saved.is_current:
            assert saved.summary is not None, "only a usable result is current"
            return IntervalOutcome(summary=saved.summary)
        # Another audit has replaced the saved result since the planning.
        (outcome,) = tasks.run([self._task(part)])
        return outcome

    def _task(self, part: IntervalPart) -> Callable[[], IntervalOutcome]:
        saved_summary = self._cache.load(part).summary
        if saved_summary is None:
            self.audited_count += 1
        return partial(check_part, part, saved_summary)


def _check_offsets_file(part: IntervalPart) -> IntervalOutcome | None:
    """Return the damage, if any. The file is added when the interval ends, so no saved result covers it."""
    file = part.interval.offsets_file
    if file is not None:
        try:
            part.repository.verified_bytes(file)
        except Corrupted as error:
            return IntervalOutcome.of(error)
    return None
