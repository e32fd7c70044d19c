"""Programs on new clients keep the model's rules, and the model finds a client that breaks them.

The planted bugs wrap only public methods. `tests/compat/test_compat_programs.py` runs a release with real ones.
"""

import asyncio
import logging
from contextlib import nullcontext

import pytest

from raftq import AsyncClient, Message, Producer, RaftqError
from raftq.errors import ConnectionFailed, QueueNotFound
from raftq.sim.program_scenario import ProgramPlan, majority_restarts, no_fault, program_is_cut_off, run_programs
from raftq.sim.programs import client_program
from raftq.sim.programs.program_model import JOBS, VISIBILITY_SECONDS
from raftq.sim.simulation import simulate

SEEDS_MAX = 60

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 61))])
def test_a_seed_is_clean(seed):
    result = run_programs(seed)
    assert result.violations == ()
    assert result.counters["messages of programs"] > 100
    assert result.counters["program cancellations"]


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 9))
def test_programs_run_beside_the_other_workloads_and_faults(seed):
    result = simulate(seed, with_programs=True)
    assert result.violations == ()
    assert result.counters["messages of programs"]


def test_a_seed_repeats_its_run():
    plan = ProgramPlan((no_fault,))
    assert run_programs(1, plan).trace_hash == run_programs(1, plan, table=True).trace_hash


def wrap(monkeypatch, owner, name, wrapper):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **options: wrapper(original, *args, **options))


def assert_is_found(rule, fault, *chosen):
    plan = ProgramPlan((fault,), chosen)
    results = (run_programs(seed, plan) for seed in range(1, SEEDS_MAX))
    assert any(text.startswith(rule) for result in results for text in result.violations)


def test_arguments_that_are_read_after_a_suspension_are_found(monkeypatch):
    async def submit_late(submit, producer, **arguments):
        return await asyncio.create_task(submit(producer, **arguments))

    wrap(monkeypatch, Producer, "submit", submit_late)
    assert_is_found("wrong headers", no_fault, client_program.produce)


def test_a_close_that_forgets_its_producers_is_found(monkeypatch):
    monkeypatch.setattr(AsyncClient, "close", lambda *_, **__: asyncio.sleep(0))
    assert_is_found("forgotten by close", no_fault, client_program.produce)


def test_a_close_that_drops_messages_without_a_warning_is_found(monkeypatch):
    wrap(monkeypatch, AsyncClient, "close", lambda close, client, **_: close(client, flush=False))
    monkeypatch.setattr(logging.getLogger("raftq.client"), "disabled", True)
    assert_is_found("wrong warnings", no_fault, client_program.produce)


def test_a_close_that_drops_messages_without_an_error_is_found(monkeypatch):
    wrap(monkeypatch, AsyncClient, "close", lambda close, client, **_: close(client, flush=False))
    assert_is_found("silent close", no_fault, client_program.produce)


def test_a_nack_that_overtakes_an_ack_is_found(monkeypatch):
    monkeypatch.setattr("raftq.client.consuming.consumer.claim_ack", lambda _: True)
    assert_is_found("second settlement", no_fault, client_program.send_many, client_program.consume)


def test_an_unknown_outcome_that_passes_for_not_applied_is_found(monkeypatch):
    async def deny(send_many, *arguments, **options):
        try:
            return await send_many(*arguments, **options)
        except RaftqError as error:
            raise ConnectionFailed(outcome="not_applied", failed=error.failed) from error

    wrap(monkeypatch, AsyncClient, "send_many", deny)
    assert_is_found("false not_applied", majority_restarts, client_program.send_many)


def test_an_incomplete_listing_is_found(monkeypatch):
    async def list_fewer(list_queues, client):
        return (await list_queues(client))[1:]

    wrap(monkeypatch, AsyncClient, "list_queues", list_fewer)
    assert_is_found("stale listing", no_fault, client_program.list_queues)


def test_an_existing_queue_that_is_called_missing_is_found(monkeypatch):
    async def refuse(*_, **__):
        raise QueueNotFound

    monkeypatch.setattr(AsyncClient, "send", refuse)
    assert_is_found("false QueueNotFound", no_fault, client_program.send)


def test_two_writers_of_one_name_are_found(monkeypatch):
    wrap(monkeypatch, AsyncClient, "producer", lambda create, *args, **_: create(*args))
    assert_is_found("split producer", no_fault, client_program.list_queues)


def test_a_holder_that_never_learns_of_its_loss_is_found(monkeypatch):
    monkeypatch.setattr(Message, "is_lost", False)
    monkeypatch.setattr(Message, "cancel_if_lost", nullcontext)
    # More and longer jobs shorten the search.
    monkeypatch.setattr(client_program, "_TARGETS", (JOBS,))
    monkeypatch.setattr(client_program, "_HOLD_SECONDS", (3 * VISIBILITY_SECONDS,))
    assert_is_found("unnoticed loss", program_is_cut_off, client_program.send_many, client_program.hold)
