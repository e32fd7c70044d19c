"""Runs the real task layer, and judges it by the model in `tasks/`: `raftq simulate --tasks`.

A run is a random sequence of episodes, during which users enqueue, stop, retry and look at jobs. In the end the
tasks are repaired, every dead job is retried, and every job must end.

Two services share a prefix. Half of the seeds have a dead-letter queue, even seeds have plain (`def`) tasks, and
every third seed encrypts its queues. A seed draws three of these episodes:

- Faults: Workers crash, stop, freeze or are cut off, and nodes restart, mostly just after a task has ended.
- Deploy: Another version renumbers an enum, adds and removes a task, and inserts and removes a parameter. Both
  versions send and work for a while.
- Absence: Only the other service has a worker, and a job with a dedup id expires.
- Takeover: A long job's worker freezes, and wakes beside its successor.
- Repeated crashes: A long job's worker is killed twice, and quick jobs follow.
- Aimed crashes: A long job is aborted just after its worker has crashed. Then all workers crash just after a flow has
  begun.
- Overrun: A job exceeds a time limit that an operator has given its queue, while another with its key waits.
- Gap: Everything stands still for 14 hours or three days. A call with a dedup id is repeated afterwards.
- Restore: The cluster is lost after a backup, and new jobs take the positions of lost ones.

A seed in which no job has succeeded fails. Not covered are handler processes, soft time limits, batches, priorities,
size limits, users, SQS, federations and workers of older releases.
"""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from raftq.base.task_groups import together
from raftq.jobs import handler
from raftq.sim.checks.replicated_log import ViolationError
from raftq.sim.deployment.cluster_setup import KEYS
from raftq.sim.environment.entropy import generator
from raftq.sim.environment.sim_threads import simulated_threads
from raftq.sim.environment.virtual_loop import SimLoop
from raftq.sim.simulation import SimResult, simulation, violations_of, wait_until
from raftq.sim.tasks.model.judge import judge
from raftq.sim.tasks.model.task_history import (
    CHANGED_VERSION,
    DAY,
    FIRST_VERSION,
    MAIL,
    SHOP,
    TASKS,
    TIME_LIMIT,
    TOLERANT_VERSION,
    VISIBILITY_TIMEOUT,
    Call,
    CommandKind,
    Configuration,
    History,
)
from raftq.sim.tasks.task_operations import Operations
from raftq.sim.tasks.task_services import ROW_SECONDS, Recorder
from raftq.sim.tasks.task_users import Users
from raftq.sim.workloads.side_load import watched

_USERS_HOST: Final = "users"
_EPISODES_PER_RUN: Final = 3
_REPLICATED_SHARE: Final = 0.15
"""The other runs have one node, and cost half as much."""
_UNKNOWN_TASK_TIMEOUTS: Final = (8, 8, 3_600)
_GAPS_SECONDS: Final = (0.6 * DAY, 3 * DAY, 3 * DAY)
"""The shorter one puts a flow's send in doubt, but lets no result lapse. Progress lasts for two longer ones."""
_COMMANDS: Final[tuple[CommandKind, ...]] = ("abort", "abort", "cancel", "run_now", "retry")
_AIM_SECONDS: Final = 0.008
_SENDING_SECONDS: Final = 0.3
"""A flow's worker may send a step, and not have recorded that, for about this long."""
_ENDING_SECONDS: Final = 300
_RETRIES_MAX: Final = 4
"""A flow can need several: its retry finds a member that is aborted, and the next one replaces that."""
_ALARM_SECONDS: Final = 2 * VISIBILITY_TIMEOUT


class TaskRun:
    """The application, its operator and its users in one run, with a method for each episode."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        self._loop = loop
        self._choose = choose = generator(seed, "tasks")
        configuration = Configuration(
            has_dead_letter_queue=choose.random() < 0.5,
            unknown_task_timeout=choose.choice(_UNKNOWN_TASK_TIMEOUTS),
            has_plain_tasks=seed % 2 == 0,
            is_encrypted=seed % 3 == 0 and bool(KEYS),
        )
        self.nodes = 3 if choose.random() < _REPLICATED_SHARE else 1
        self.recorder = Recorder(History(configuration), loop.time, generator(seed, "scripts"))
        self._operations = Operations(loop, seed, self.recorder, nodes=self.nodes, shops=choose.choice((1, 2, 2)))
        self._tokens = itertools.count(1)
        self._stories: list[asyncio.Task[object]] = []
        self._sender_versions = [FIRST_VERSION]
        self._start_users()

    def _start_users(self) -> None:
        self._process = self._operations.start_process(_USERS_HOST)
        self._users = self._process.call(Users, self.recorder, self._operations.site.url, self._tokens)

    async def play(self, episodes: "tuple[Episode, ...]") -> None:
        await self._operations.create_queues()
        self._operations.start_workers()
        await self._work(2)
        for episode in episodes:
            self._loop.record(f"an episode begins: {episode.__name__}")
            await episode(self)
            self._operations.search_disks()
        await self._repair()
        self._operations.search_disks()

    # --- Users ---------------------------------------------------------------------------------

    def _begin(self, story: Coroutine[Any, Any, object]) -> None:
        self._stories.append(watched(self._process.spawn(story)))

    async def _end_stories(self) -> None:
        stories, self._stories = self._stories, []
        if stories and (await asyncio.wait(stories, timeout=2 * _ENDING_SECONDS))[1]:
            raise ViolationError("a user's call hangs")

    async def _work(self, seconds: float) -> None:
        """Let users begin something about twice a second."""
        stories = (self._single_job, self._single_job, self._related_jobs, self._flow, self._old_job, self._old_job)
        end = self._loop.time() + seconds
        while self._loop.time() < end:
            self._begin(self._choose.choice(stories)())
            await asyncio.sleep(self._choose.uniform(0, 1))

    def _version(self) -> int:
        return self._choose.choice(self._sender_versions)

    async def _single_job(self) -> None:
        version = self._version()
        task = "export" if self._choose.random() < 0.15 else self._users.draw_task(version)
        call = self._users.draw_call(task, version)
        await self._users.enqueue(call)
        await self._meddle(call)

    async def _related_jobs(self) -> None:
        """Enqueue calls with one key, dedup id or `unique` value in quick succession."""
        first = self._users.draw_call(self._choose.choice(("keyed", "once", "unique", "unique")), self._version())
        await self._users.enqueue(first)
        for _ in range(self._choose.randint(1, 2)):
            await asyncio.sleep(self._choose.choice((0.01, 0.3, 1)))
            call = self._users.draw_call(first.task, self._version())
            await self._users.enqueue(replace(call, values=first.values, delay=first.delay))

    async def _flow(self) -> None:
        service = self._choose.choice((SHOP, SHOP, SHOP, MAIL))
        await self._meddle(await self._users.start_flow(self._version(), service))

    async def _meddle(self, call: Call) -> None:
        await asyncio.sleep(self._choose.uniform(0, 2.5))
        if self._choose.random() < 0.4:
            await self._users.command(self._choose.choice(_COMMANDS), call)
        await self._users.look(call)

    async def _old_job(self) -> None:
        """Look at any job, which may be a flow's member. Retry it if it is dead, and perhaps stop it if it is not."""
        calls = list(self.recorder.history.calls.values())
        troubled = [call for call in calls if call.fates or call.is_flow]
        if not troubled:
            return
        call = self._choose.choice(self._choose.choice((calls, troubled)))
        look = await self._users.look(call)
        if look is not None and look.outcome in {"failed", "unfinished"}:
            kind = "retry" if look.outcome == "failed" else self._choose.choice(_COMMANDS)
            await self._users.command(kind, call)

    async def _start_long_job(self, seconds: float) -> Call:
        call = self._users.draw_call("export", self._version())
        call = replace(call, rows=round(seconds / ROW_SECONDS), fates=(), delay=0)
        await self._process.spawn(self._users.enqueue(call))
        return call

    async def _host_running(self, call: Call) -> str | None:
        """Wait a while for the call's task to run, and return where it does."""
        for _ in range(40):
            await asyncio.sleep(0.5)
            if host := self._operations.host_running(call.token):
                return host
        return None

    # --- Episodes ------------------------------------------------------------------------------

    async def faults(self) -> None:
        """Workers crash, stop, freeze and are cut off, and nodes restart."""
        for _ in range(3):
            await together([self._work(2), self._inject_fault()])

    async def _inject_fault(self) -> None:
        operations, choose = self._operations, self._choose
        await asyncio.sleep(choose.uniform(0, 1))
        await self._aim()
        host = choose.choice(operations.hosts)
        seconds = choose.uniform(0.5, 2 * VISIBILITY_TIMEOUT)
        match choose.choice(("end", "end", "freeze", "cut", "node")):
            case "end":
                await self._end_worker(host)
                operations.start_workers()
            case "freeze":
                await operations.freeze(host, asyncio.sleep(seconds))
            case "cut":
                await operations.cut_off(host, seconds)
            case _:
                await operations.restart_node(choose.choice(operations.site.nodes), seconds / 2)

    async def _aim(self) -> None:
        """Wait until just after a run's end, when results are stored, jobs are settled and steps are sent."""
        self.recorder.has_run_ended.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(self.recorder.has_run_ended.wait(), 1)
        await asyncio.sleep(self._choose.uniform(0, _AIM_SECONDS))

    async def _end_worker(self, host: str) -> None:
        if self._choose.randrange(2):
            self._operations.crash(host)
        else:
            await self._operations.stop(host)

    async def deploy(self) -> None:
        """The other version replaces the workers one by one, while both versions send."""
        version = CHANGED_VERSION if self._operations.version == FIRST_VERSION else FIRST_VERSION
        self._sender_versions = [FIRST_VERSION, CHANGED_VERSION]
        self._operations.version = version
        for host in self._operations.hosts:
            await together([self._work(2), self._operations.stop(host)])
            self._operations.start_workers()
        await self._work(2)
        self._sender_versions = [version]

    async def absence(self) -> None:
        """Only the mail's worker runs, for longer than the shorter `unknown_task_timeout`. A reminder expires."""
        for host in self._operations.shop_hosts:
            await self._end_worker(host)
        await self._work(3)
        values = self._users.draw_call("reminder", self._version()).values
        for seconds in 2, 2 * min(_UNKNOWN_TASK_TIMEOUTS):
            await asyncio.sleep(seconds)
            call = self._users.draw_call("reminder", self._version())
            await self._process.spawn(self._users.enqueue(replace(call, values=values)))
        self._operations.start_workers()
        await self._work(1)

    async def takeover(self) -> None:
        """The worker of a long job freezes until another has resumed the job, and then goes on."""
        call = await self._start_long_job(14)
        if host := await self._host_running(call):
            await self._operations.freeze(host, self._work(VISIBILITY_TIMEOUT + 2))
        # The successor's next write would hide a stale one, so the first looks come quickly.
        for seconds in 0.1, 0.2, 1.2, 1.5, 1.5, 1.5:
            self._begin(self._users.look(call))
            await asyncio.sleep(seconds)

    async def aimed_crashes(self) -> None:
        """Workers crash where chance seldom puts it: just before an abort, and just after a step is sent."""
        call = await self._start_long_job(14)
        if host := await self._host_running(call):
            self._operations.crash(host)
            await asyncio.sleep(self._choose.uniform(0, 1))
            self._begin(self._users.command("abort", call))
            await asyncio.sleep(1)
            self._operations.start_workers()
        flow = await self._process.spawn(self._users.start_flow(self._version()))
        await asyncio.sleep(self._choose.uniform(0, _SENDING_SECONDS))
        for host in self._operations.hosts:
            self._operations.crash(host)
        self._operations.start_workers()
        await self._work(2)
        self._begin(self._users.look(flow))

    async def repeated_crashes(self) -> None:
        """A long job's worker is killed twice, which makes the job a suspect. Quick jobs follow."""
        call = await self._start_long_job(55)
        for _ in range(2):
            if host := await self._host_running(call):
                await asyncio.sleep(self._choose.uniform(0, 2))
                self._operations.crash(host)
                self._operations.start_workers()
        await self._host_running(call)
        await self._work(2)
        await asyncio.sleep(50)

    async def overrun(self) -> None:
        """A job exceeds its queue's time limit while another with its key waits. Only an async one can be stopped."""
        await self._operations.limit_time(TASKS["keyed"].queue)
        for host in self._operations.shop_hosts:
            await self._operations.stop(host)
        self._operations.start_workers()
        first = replace(self._users.draw_call("keyed", self._version()), fates=(), overrun=3 * TIME_LIMIT)
        second = replace(self._users.draw_call("keyed", self._version()), values=first.values)
        for call in first, second:
            await self._process.spawn(self._users.enqueue(call))
        await self._process.spawn(self._users.wait_for(first, _ENDING_SECONDS))

    async def gap(self) -> None:
        """Workers end in the middle of their work, and everything stands still for hours or days."""
        before = self._users.draw_call("once", self._version())
        await self._process.spawn(self._users.enqueue(before))
        await self._work(2)
        await self._aim()
        await together(map(self._end_worker, self._operations.hosts))
        await self._end_stories()
        self._process.pause()
        await self._operations.stand_still(self._choose.choice(_GAPS_SECONDS))
        self._process.resume()
        self._operations.start_workers()
        after = self._users.draw_call("once", self._version())
        self._begin(self._users.enqueue(replace(after, values=before.values)))
        await self._work(3)

    async def restore(self) -> None:
        """The cluster is lost a little after a backup. The ids of the jobs since then must find no new job."""
        await self._work(2)
        await self._end_stories()
        backup = await self._operations.back_up()
        await self._work(1)
        await self._end_stories()
        kept = {call.job_id for call in backup.history.calls.values()}
        # A job with a dedup id has the same id again if it gets the same position.
        lost = [
            call
            for call in self.recorder.history.calls.values()
            if call.job_id and call.job_id not in kept and not call.declared.has_dedup_id
        ]
        self._operations.site.kill(_USERS_HOST)
        await self._operations.restore(backup)
        self._start_users()
        self._operations.start_workers()
        await self._work(3)
        for call in lost:
            self._begin(self._users.look_for_lost(call))

    # --- The end -------------------------------------------------------------------------------

    async def _repair(self) -> None:
        """Deploy the version that fits every call, end all failures, and retry what is dead."""
        await self._end_stories()
        self._operations.version = TOLERANT_VERSION
        for host in self._operations.shop_hosts:
            await self._operations.stop(host)
        self._operations.start_workers()
        history = self.recorder.history
        history.repaired_at = self._loop.time()
        for call in history.calls.values():
            if call.flow is None:
                self._begin(self._see_to_end(call))
        await self._end_stories()
        # The success of a flow has told how its members have ended.
        succeeded = {look.token for look in history.looks if look.outcome == "succeeded"}
        for call in history.calls.values():
            if call.flow is not None and call.flow not in succeeded:
                self._begin(self._see_to_end(call))
        await self._end_stories()
        for call in history.calls.values():
            if call.job_id not in {None, self._users.job_id(call)}:
                self._begin(self._users.look(call))
        await self._end_stories()
        await asyncio.sleep(_ALARM_SECONDS)

    async def _see_to_end(self, call: Call) -> None:
        for _ in range(_RETRIES_MAX):
            await self._users.wait_for(call, _ENDING_SECONDS)
            look = await self._users.look(call, is_last=True)
            if look is None or look.outcome != "failed" or call.flow is not None:
                return
            await self._users.command("retry", call)


Episode = Callable[[TaskRun], Awaitable[None]]

EPISODES: Final[dict[Episode, int]] = {
    TaskRun.faults: 5,
    TaskRun.deploy: 4,
    TaskRun.gap: 2,
    TaskRun.restore: 2,
    TaskRun.absence: 1,
    TaskRun.takeover: 1,
    TaskRun.repeated_crashes: 1,
    TaskRun.aimed_crashes: 2,
    TaskRun.overrun: 1,
}
"""Each episode and its weight."""


def _draw_episodes(seed: int) -> tuple[Episode, ...]:
    """Draw without putting back, so that a run has two gaps at most."""
    choose = generator(seed, "episodes")
    return tuple(choose.sample(list(EPISODES), _EPISODES_PER_RUN, counts=list(EPISODES.values())))


def _activity(history: History) -> Counter[str]:
    """Count what has happened in a run."""
    counters = Counter(f"fault {fault.kind}" for fault in history.faults)
    counters.update(f"confirmed {each.kind}" for each in history.commands if each.is_confirmed)
    counters.update(f"runs {run.ending}" for run in history.runs)
    counters.update(f"looks {look.outcome}" for look in history.looks)
    counters["operations"] = len(history.calls)
    counters["faults"] = len(history.faults)
    counters["flows"] = sum(call.is_flow for call in history.calls.values())
    return counters


def run_tasks(seed: int, episodes: tuple[Episode, ...] | None = None, *, table: bool = False) -> SimResult:
    """Run one seed, by default with episodes that it draws. The result has the first violation of each rule."""
    episodes = _draw_episodes(seed) if episodes is None else episodes
    # Closing the loop ends the tasks of killed workers, each of which would log an error.
    silence = patch.object(logging.getLogger("raftq"), "handlers", [logging.NullHandler()])
    # Jobs store their tracebacks. With paths and line numbers, a seed would run differently in each checkout.
    short_tracebacks = patch.object(handler, "trace_of", repr)
    with silence, short_tracebacks, simulation(seed, table=table) as loop, simulated_threads():
        run = TaskRun(loop, seed)
        playing = watched(loop.create_task(run.play(episodes)))
        seconds = int(max(_GAPS_SECONDS) + 1_000) * (len(episodes) + 1)
        fatal = violations_of(loop, partial(wait_until, loop, "the episodes", seconds, playing.done))
        history = run.recorder.history
        counters = _activity(history)
        if fatal:
            return SimResult.of(loop, seed, run.nodes, fatal, dict(sorted(counters.items())))
        verdict = judge(history)
        counters.update(verdict.counters)
        return SimResult.of(loop, seed, run.nodes, list(verdict.violations.values()), dict(sorted(counters.items())))
