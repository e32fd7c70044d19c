"""Lets the systems take turns at each case, each with the setting that was fastest in the first round."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from bench.task_systems import own_cases
from bench.task_systems.application import ASYNC_AT_ONCE
from bench.task_systems.on_raftq import OnPlainHandler
from bench.task_systems.shared_cases import System, drain, enqueue, result_delay
from raftq.bench.result_rows import Row

_DRAINED = ("no-op", "result", "async")


def run_rounds(systems: Mapping[str, System], *, tasks: int, rounds: int, tunes: bool) -> Iterator[Row]:
    """Yield a row for each round, case and system. The size of every case follows from `tasks`."""
    cases: dict[str, Callable[[System, str], Row]] = {
        "enqueue": partial(enqueue, count=tasks // 10 + 1, in_bulk=False),
        "batch": partial(enqueue, count=tasks, in_bulk=True),
        **{task: partial(drain, task=task, count=tasks) for task in _DRAINED},
        "result-delay": partial(result_delay, count=min(tasks // 700 + 1, 9)),
    }
    best: dict[tuple[str, str], str] = {}
    order = list(systems)
    for number in range(rounds):
        for case, measure in cases.items():
            for name in order:
                system = systems[name]
                settings = (best[case, name],) if number else system.application.settings(case)
                if not tunes or case not in _DRAINED:
                    settings = settings[:1]
                tried = [{"setting": each} | measure(system, each) for each in settings]
                row = min(tried, key=lambda each: each["ms"])
                best[case, name] = row["setting"]
                yield {"case": case, "system": name, "round": number, **row}
        for case, row in _own_rows(systems["raftq"], tasks):
            yield {"case": case, "system": "raftq", "round": number, **row}
        order.reverse()


def _own_rows(ours: System, tasks: int) -> Iterator[tuple[str, Row]]:
    handler = ours._replace(application=OnPlainHandler)
    yield "async-handler", drain(handler, str(ASYNC_AT_ONCE), task="async", count=tasks)
    for waiters in (1, 1_000):
        yield f"await-{waiters}", own_cases.waiting(ours, waiters=waiters, seconds=tasks / 1_500)
    yield from asyncio.run(own_cases.sends(ours, count=tasks)).items()
