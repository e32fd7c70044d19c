"""Draws a simulator run's plan of faults from its seed, in advance.

A plan gives each fault's start time, kind and duration. `nemesis.py` implements the kinds.
"""

import random
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raftq.base.ids import Micros
from raftq.sim.checks.log_time import BRIEF_US_MAX
from raftq.sim.environment.loop import MICROS

FAULTS_MIN = 5
QUIET_SHARE = 4
"""The last 1/QUIET_SHARE of a run is free of faults."""

SETTLE_US = 2 * MICROS
"""The time before the first fault, in which the cluster starts."""

STALL_US_MAX = 10 * MICROS


class Fault(NamedTuple):
    """One fault of a plan."""

    at: Micros
    duration: Micros
    kind: str


class FaultShape(NamedTuple):
    """How often a kind is drawn, and how long it lasts."""

    weight: int
    micros_min: int
    micros_max: int


KINDS = {
    "kill": FaultShape(4, 100_000, 5 * MICROS),
    "power_loss": FaultShape(4, 500_000, 6 * MICROS),
    "power_loss_of_all": FaultShape(1, 500_000, 3 * MICROS),
    "crash_loop": FaultShape(2, 300_000, 4 * MICROS),
    "pause": FaultShape(3, 100_000, 6 * MICROS),
    "freezes": FaultShape(2, 4 * MICROS, 14 * MICROS),
    "freeze_client": FaultShape(2, 500_000, 20 * MICROS),
    "combination": FaultShape(2, 300_000, 5 * MICROS),
    "partition": FaultShape(3, 300_000, 6 * MICROS),
    "isolate_leader": FaultShape(3, 300_000, 6 * MICROS),
    "one_way": FaultShape(2, 300_000, 6 * MICROS),
    "bridge": FaultShape(2, 300_000, 6 * MICROS),
    "cut_link": FaultShape(2, 8 * MICROS, 20 * MICROS),
    "cut_one_way": FaultShape(1, 8 * MICROS, 20 * MICROS),
    "small_packets": FaultShape(1, 8 * MICROS, 20 * MICROS),
    "flap": FaultShape(1, 1 * MICROS, 4 * MICROS),
    "cut_client": FaultShape(1, 300_000, 4 * MICROS),
    "reset": FaultShape(2, 1, 2),
    "slow_network": FaultShape(2, 300_000, 6 * MICROS),
    "stall": FaultShape(3, 50_000, STALL_US_MAX),
    "sync_error": FaultShape(2, 300_000, 5 * MICROS),
    "sync_error_of_all": FaultShape(1, 500_000, 3 * MICROS),
    "disk_full": FaultShape(2, 1 * MICROS, 6 * MICROS),
    "jump": FaultShape(1, 1, 2),
    "leap": FaultShape(1, 1 * MICROS, 5 * MICROS),
    "rate": FaultShape(1, 1 * MICROS, 8 * MICROS),
    "rot": FaultShape(2, 1, 2),
    "lose_disk": FaultShape(2, 1 * MICROS, 6 * MICROS),
}

SCALING_KINDS = dict.fromkeys(("join", "drain", "remove"), FaultShape(3, 3 * MICROS, 6 * MICROS))
"""Executed by `operators/scaling.py`, for as long as they take."""

JUMP_ALL = "jump_all"
"""All wall clocks jump together (`clock_jumps.py`). It also works on a single node."""

ROLLING_LOSS = "rolling_loss"
"""Nodes miss a compaction in turn, and then a disk is lost. It needs most of a full-length run."""

LOSE_END = "lose_end"
"""A stopped or killed node loses the end of a log (`lost_end.py`). Only a run that names it draws it."""

FURTHER_KINDS = {"read_error": FaultShape(1, 10_000, 4 * MICROS), "rot_state": FaultShape(1, 1, 2)}
"""Only full-length runs draw these, so that the plans of short ones stay as they are."""

ALL_KINDS = (
    KINDS
    | FURTHER_KINDS
    | SCALING_KINDS
    | {JUMP_ALL: FaultShape(2, 500_000, BRIEF_US_MAX)}
    | {ROLLING_LOSS: FaultShape(2, 8 * MICROS, 16 * MICROS)}
    | {LOSE_END: FaultShape(4, 2 * MICROS, 5 * MICROS)}
)

SINGLE_NODE_KINDS = (*SCALING_KINDS, JUMP_ALL)
"""The other kinds may need a link between nodes, or a second copy of the data."""

DESTRUCTIVE_KINDS = ("rot", "lose_disk")
"""If a plan draws from both, they share the weight of one."""


def draw_plan(
    choose: random.Random, duration: Micros, *, faults: int = FAULTS_MIN, kinds: Iterable[str] = ()
) -> list[Fault]:
    """A plan of exactly `faults` faults that are over when the quiet part of `duration` begins."""
    names = tuple(kinds) or tuple(KINDS)
    has_both = set(DESTRUCTIVE_KINDS) <= set(names)
    if has_both:
        left_out = choose.choice(DESTRUCTIVE_KINDS)
        names = tuple(name for name in names if name != left_out)
    weights = [ALL_KINDS[name].weight for name in names]
    end = duration - duration // QUIET_SHARE
    assert end > SETTLE_US, "too short for faults"
    plan = []
    has_destruction = False
    for drawn in choose.choices(names, weights, k=faults):
        is_further = has_both and has_destruction and drawn in DESTRUCTIVE_KINDS
        name = choose.choice(DESTRUCTIVE_KINDS) if is_further else drawn
        has_destruction = has_destruction or name in DESTRUCTIVE_KINDS
        shape = ALL_KINDS[name]
        longest = min(shape.micros_max, end - SETTLE_US)
        length = choose.randint(min(shape.micros_min, longest), longest)
        at = choose.randint(SETTLE_US, end - length)
        plan.append(Fault(Micros(at), Micros(length), name))
    return sorted(plan)


def count_faults(kinds: Sequence[str]) -> dict[str, int]:
    """A result's counters for the faults that began: their total, and the number of each kind."""
    return {"faults": len(kinds)} | {f"fault {kind}": kinds.count(kind) for kind in sorted(kinds)}
