"""Shrinks the queue state machine's internal bounds in a simulator run, such as its scan windows.

A few dozen messages then reach the code that only deep queues reach in production.

No checker may know these bounds. Those that the manual promises, such as the 120,000 messages of
an SQS FIFO queue, keep their values.
"""

import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final
from unittest import mock

from raftq.sim.environment.entropy import generator

DEEP_TURNS: Final = (*(True, False) * 8, True)
"""By seed, whether a run has small bounds. The others test the code for shallow queues."""

BEYOND_BOUNDS: Final = 40
"""This many messages exceed every small bound."""

_SMALL_VALUES: Final[Mapping[str, tuple[int, ...]]] = {
    "base.limits.MAX_SUBSCRIBE_RANGES": (8, 16),
    "broker.queue.state.join_capacity._MEASURED_SPANS": (4, 16),
    "broker.queue.administration.operations.SORTED_AT_ONCE": (2, 32),
    "broker.queue.administration.operations._JOINED_AT_ONCE": (3, 8),
    "broker.queue.administration.tick.STEP_WORK": (16, 32),
    "broker.queue.administration.tick._RETRIES_SEARCHED": (4, 16),
    "broker.queue.consuming.overflow.EVICTED_SPANS": (8, 32),
    "broker.queue.consuming.fairness.CONVERTED_BACK": (4, 32),
    "broker.queue.consuming.checked_sources.EXPIRED_SPANS_MAX": (2, 8),
    "broker.queue.consuming.checked_sources._LOOK_AHEAD": (2, 8),
    "broker.queue.consuming.checked_sources.DEAD_SPANS_MAX": (2, 8),
    "broker.queue.consuming.session_commands.REQUEUE_WORK": (8, 32),
    "broker.queue.ordering.fair._BACKLOG": (4, 16),
    "broker.queue.ordering.fair._MANY_KEYS": (4, 16),
    "broker.queue.ordering.key_fifos.LOOSE_MAX": (8, 32),
    "broker.queue.ordering.key_fifos.LOOSE_MESSAGES": (2, 8),
    "broker.queue.ordering.key_fifos._LOADED_TOGETHER": (2, 8),
    "broker.queue.ordering.message_groups.FILL_WINDOW": (8, 32),
    "broker.queue.ordering.message_groups._SCAN_MESSAGES": (4, 8),
    "broker.queue.ordering.key_fifos.LOOSE_KEYS": (2, 16),
    "broker.queue.ordering.per_key.DEEP": (4, 8),
    "broker.queue.ordering.per_key.WINDOW": (8, 16),
    "broker.queue.ordering.per_key._LOOK_AHEAD": (3, 8),
    "broker.queue.ordering.traits.SCAN_WORK": (4, 16),
    "broker.queue.ordering.key_fifos._PAGE_OFFSETS": (4, 16),
    "broker.queue.ordering.message_groups.LOOSE_TURNS": (2, 8),
    "broker.queue.state.retries.BEHIND_SPANS": (2, 16),
    "broker.queue.state.operation_progress.STEP_SPANS": (8, 16),
    "broker.queue.structures.offset_index.BLOCK_OFFSETS": (2, 16),
    "broker.queue.structures.packed_rows.CHUNK_ROWS": (8, 32),
}
"""By its path below `raftq`, the values that a run chooses from."""


def is_deep(seed: int) -> bool:
    """Whether this seed's run has small bounds."""
    return DEEP_TURNS[seed % len(DEEP_TURNS)]


_STREAMS: Final = {
    "broker.queue.consuming.overflow.EVICTED_SPANS": "queue.consuming.eviction.EVICTED_SPANS",
    "broker.queue.consuming.checked_sources.EXPIRED_SPANS_MAX": "queue.consuming.overdue.EXPIRED_SPANS_MAX",
    "broker.queue.consuming.checked_sources._LOOK_AHEAD": "queue.consuming.overdue._LOOK_AHEAD",
    "broker.queue.consuming.checked_sources.DEAD_SPANS_MAX": "queue.consuming.receive_limit.DEAD_SPANS_MAX",
    "broker.queue.ordering.key_fifos.LOOSE_KEYS": "queue.ordering.outstanding_keys.LOOSE_KEYS",
    "broker.queue.ordering.traits.SCAN_WORK": "queue.ordering.scan_budget.SCAN_WORK",
    "broker.queue.ordering.key_fifos._PAGE_OFFSETS": "queue.ordering.stored_fifos._PAGE_OFFSETS",
    "broker.queue.ordering.message_groups.LOOSE_TURNS": "queue.ordering.turns.LOOSE_TURNS",
    "broker.queue.state.operation_progress.STEP_SPANS": "queue.state.sweeps.STEP_SPANS",
}
"""The names of random streams that differ from their bound's path. A new name would redraw every known seed."""


def draw_small_bounds(seed: int) -> dict[str, int]:
    """Choose a small value for each bound, as the argument of `replaced`."""
    drawn = {}
    for path, values in _SMALL_VALUES.items():
        stream = _STREAMS.get(path, path.partition(".")[2])
        drawn[path] = generator(seed, "bounds", stream).choice(values)
    return drawn


@contextmanager
def replaced(bounds: Mapping[str, object]) -> Iterator[None]:
    """Replace each constant in its module, and wherever it has been imported.

    Raises: AttributeError if a constant has been moved or renamed.
    """
    with ExitStack() as undo:
        for path, value in bounds.items():
            home, _, name = f"raftq.{path}".rpartition(".")
            usual = getattr(importlib.import_module(home), name)
            for module_name, module in list(sys.modules.items()):
                if module_name.startswith("raftq.") and vars(module).get(name) is usual:
                    undo.enter_context(mock.patch.object(module, name, value))
        yield
