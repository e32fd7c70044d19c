"""Checks the intervals that have no saved result, and streams the results of all."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from raftq.errors import Corrupted
from raftq.spark.archives.cache import ResultCache
from raftq.spark.archives.parts import Outcome, Part, PartKey, check_part
from raftq.spark.tasks import Tasks

_THREADS: Final = 16


class Results:
    """Plans without Spark. Raises what the store raises."""

    def __init__(self, parts: Sequence[Part], cache: ResultCache) -> None:
        self.parts = parts
        self.audited = 0
        """The intervals that were checked, and not only compared with their checksums."""
        self._cache = cache
        with ThreadPoolExecutor(_THREADS) as pool:
            damage = zip(parts, pool.map(_check_offsets_file, parts), strict=True)
            self._damaged = {part.key: outcome for part, outcome in damage if outcome}
            intact = [each for each in parts if each.key not in self._damaged]
            current = zip(intact, pool.map(self._is_current, intact), strict=True)
            self.pending: dict[PartKey, Part] = {p.key: p for p, is_it in current if not is_it}
            """Those that must be read."""

    def _is_current(self, part: Part) -> bool:
        return self._cache.load(part).is_current

    def stream(
        self, tasks: Tasks, progress: Callable[[str, int], None]
    ) -> Iterator[tuple[Part, Outcome]]:
        """In order. Only a window of new results and one of saved ones are held."""
        new_outcomes = tasks.stream(map(self._task, self.pending.values()))
        done = 0
        with ThreadPoolExecutor(_THREADS) as pool:
            unread = self.pending.keys() | self._damaged.keys()
            windows = tasks.windows(each for each in self.parts if each.key not in unread)
            saved = (each for window in windows for each in pool.map(self._cache.load, window))
            for part in self.parts:
                if part.key in self._damaged:
                    outcome = self._damaged[part.key]
                elif part.key in self.pending:
                    progress("reading intervals", done)
                    outcome = next(new_outcomes)
                    done += 1
                    self._cache.save(part, outcome)
                elif (result := next(saved)).is_current:
                    outcome = Outcome(result.summary or b"")
                else:  # Another audit has replaced it meanwhile.
                    (outcome,) = tasks.run([self._task(part)])
                yield part, outcome
        progress("joining intervals", done)

    def _task(self, part: Part) -> Callable[[], Outcome]:
        saved = self._cache.load(part).summary
        self.audited += saved is None
        return partial(check_part, part, saved)


def _check_offsets_file(part: Part) -> Outcome | None:
    """It is written after the entries, so a saved result does not cover it."""
    try:
        if file := part.interval.offsets_file:
            part.repository.stored(file)
    except Corrupted as error:
        return Outcome.of(error)
    return None
