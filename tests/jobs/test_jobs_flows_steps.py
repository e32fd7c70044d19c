"""What a flow's step costs, and that it survives a crash at any write and the workers of other services."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from itertools import count

import pytest
from support.server_world import CLIENT_PORT, ServerCluster

from raftq.client.client import AsyncClient, BaseClient
from raftq.jobs import JobFailed, Jobs, Progress, current
from raftq.jobs.calls.flows.advice import advise_on_flows
from raftq.jobs.calls.flows.flow_journal import FlowJournal, Succeeded
from raftq.jobs.calls.format import InFlow, decode
from raftq.jobs.calls.job_actions import RetryOrCancel
from raftq.jobs.calls.job_diagnosis import read_situation
from raftq.jobs.calls.job_messages import JobId
from raftq.jobs.calls.message_names import find_job
from raftq.jobs.outcomes import JobOutcome
from raftq.sim.environment.hardware import Hardware

pytestmark = pytest.mark.simulation

WINDOW = 20


class Site:
    """One node, a sender, and the workers of two services with one prefix."""

    def __init__(self, world, **flow_options):
        self.world = world
        self.url = f"raftq://n1:{CLIENT_PORT}"
        self.machines = {}
        self.workers = {}
        self.runs = Counter()
        self.sender = world.client_process.call(self.shop)
        self.client = world.client_process.call(lambda: AsyncClient(self.url))
        options = {"delivery_limit": None, "visibility_timeout": 3, **flow_options}
        self.run(self.client.create_queue("raftq-flows", **options))

    def _jobs(self):
        options = {"visibility_timeout": 3, "backoff": "100ms", "dedup_window": WINDOW}
        return Jobs(self.url, queue_options=options, unknown_task_timeout=4)

    def shop(self):
        jobs = self._jobs()

        @jobs.task(name="step", queue="shop", reject_on=ValueError)
        async def step(number, seconds=0):
            self.runs[number] += 1
            await asyncio.sleep(seconds)
            if number < 0:
                raise ValueError("negative")
            current().report(number)
            return [number]

        @jobs.task(name="add", queue="shop")
        async def add(number):
            self.runs[number] += 1
            return number + sum([await job.aresult() for job in await current().aprevious()])

        @jobs.task(name="pick", queue="shop")
        async def pick(index):
            value = await (await current().aprevious())[index].aresult()
            value.append("picked")  # No other task may see this.
            return value

        @jobs.task(name="reports", queue="shop")
        async def reports():
            return [(await job.aprogress()).done for job in await current().aprevious()]

        @jobs.task(name="early", queue="shop", reject_on=ValueError)
        async def early():
            message = current().message
            settler = message.source.settler
            await settler.bridge.run_async(settler.settle_ack([message]))
            self.runs["early"] += 1
            await asyncio.sleep(600)

        jobs.by_name = {each.name: each for each in (step, add, pick, reports, early)}
        return jobs

    def mail(self):
        jobs = self._jobs()

        @jobs.task(name="send", queue="mail")
        async def send():
            return "sent"

        jobs.by_name = {"send": send}
        return jobs

    def start(self, name, service=None, *, concurrency=8):
        if name not in self.machines:
            self.machines[name] = Hardware(self.world.loop, self.world.fabric, name, seed=1)
        process, _ = self.machines[name].start()
        worker = process.call(lambda: (service or self.shop)().worker(concurrency=concurrency))
        self.workers[name] = process, worker, process.spawn(worker.serve())

    def stop(self, name):
        process, worker, serving = self.workers[name]
        process.call(worker.stop)
        self.world.until(serving.done, 60)
        self.machines[name].kill()

    def run(self, work):
        task = self.world.client_process.spawn(work)
        self.world.until(task.done, 900)
        return task.result()

    def flow(self, *steps, sender=None):
        """Start a flow. A step is a list of calls, and a call is a task's name and its arguments."""
        jobs = sender or self.sender

        async def start():
            async with jobs.flow() as flow:
                for step in steps:
                    for index, (task, *arguments) in enumerate(step):
                        (flow.add if index else flow.then)(jobs.by_name[task], *arguments)
            return flow.job

        return self.run(start())

    def chain(self, length, first=1):
        return self.flow(*([("add", first + number)] for number in range(length)))

    def result(self, job):
        return self.run(job.aresult(300))

    def commits(self):
        return self.world.group("n1", 1).raft.commit_index

    def journal(self, job):
        return self.run(FlowJournal.open(self.client, JobId.parse(job.id)))

    async def stored(self):
        """The first argument of each call in the shop's queue, without dropped duplicates."""
        reader = self.client.reader("shop", start="earliest", follow=False, skip_duplicates=True)
        numbers = [decode(message.body).args[0] async for message in reader]
        await reader.close()
        return numbers


@contextmanager
def simulated(**flow_options):
    with ServerCluster("n1", groups=1) as world:
        yield Site(world, **flow_options)


def test_a_quick_step_takes_four_commits():
    with simulated() as site:
        site.start("w1")
        site.result(site.chain(2))
        commits = []
        for length in 5, 45:
            before = site.commits()
            assert site.result(site.chain(length)) == sum(range(length + 1))
            commits.append(site.commits() - before)
        assert round((commits[1] - commits[0]) / 40, 1) == 4


def test_one_slot_finishes_several_flows():
    with simulated() as site:
        flows = [site.chain(2), site.chain(3)]
        site.start("w1", concurrency=1)
        assert [site.run(job.aresult(10)) for job in flows] == [3, 6]


def test_a_slow_step_is_soon_in_the_journal():
    with simulated() as site:
        job = site.flow([("step", 1)], [("step", 2, 600)])
        site.start("w1")
        site.world.until(lambda: site.runs[2], 60)
        details = site.run(find_job(site.client, job.id, None))
        steps = site.run(read_situation(site.client, details)).flow.steps
        assert [step.state for step in steps] == ["succeeded", "running"]
        site.world.run(0.5)
        state = site.journal(job).state
        assert (state.intent, list(state.placed)) == (None, [1])


def interrupt_at(monkeypatch, site, point):
    """Hold up a worker just before or after its write with this number. The list then has an item."""
    points, reached = count(), []

    async def pass_point(client):
        if client._router.outside is not site.world.client_environment and next(points) == point:
            reached.append(point)
            await asyncio.sleep(0.05)

    def holding(method):
        async def write(client, *args, **kwargs):
            await pass_point(client)
            result = await method(client, *args, **kwargs)
            await pass_point(client)
            return result

        return write

    for name in "append", "send", "send_many", "ack":
        monkeypatch.setattr(BaseClient, name, holding(getattr(BaseClient, name)))
    return reached


@pytest.mark.parametrize("outage", [0, WINDOW * 0.6])
@pytest.mark.parametrize("fault", ["kill", "stop", "freeze"])
def test_a_fault_at_each_write_of_a_step_repeats_no_call(fault, outage):
    deaths = []
    with simulated() as site:
        for point in count():
            with pytest.MonkeyPatch.context() as patch:
                reached = interrupt_at(patch, site, point)
                first = 10 * point
                job = site.chain(2, first)
                ending = site.world.client_process.spawn(job.aresult())
                site.start("w1")
                site.world.until(lambda: reached or ending.done(), 60)  # noqa: B023
            if not reached:
                break
            machine = site.machines["w1"]
            {"kill": machine.kill, "freeze": machine.pause, "stop": lambda: site.stop("w1")}[fault]()
            site.world.run(outage)
            site.start("w2")
            site.world.until(ending.done, 60)
            if fault == "freeze":
                machine.resume()
                site.world.run(1)
                site.stop("w1")
            if ending.exception() is not None:
                assert "may have been sent" in str(ending.exception())
                deaths.append(point)
                details = site.run(find_job(site.client, job.id, None))
                site.run(RetryOrCancel(site.client, "retry").change([details.seen]))
            assert site.result(job) == 2 * first + 1
            assert [each for each in site.run(site.stored()) if each >= first] == [first, first + 1]
            site.stop("w2")
    assert point >= 16
    # Only a call whose intent is recorded, and which was never sent, leaves nothing to find.
    assert len(deaths) == (4 if outage and fault != "stop" else 0), deaths


def test_a_flow_that_a_full_worker_requeues_leaves_no_call_in_doubt(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_deliveries._IN_FLIGHT_MAX", 0)
    with simulated() as site:
        job = site.flow([("step", 1, 600)])
        site.start("w1")
        site.world.until(lambda: site.runs, 60)
        site.world.run(1)
        assert site.run(job.astatus()).state == "delayed"
        assert site.journal(job).state.intent is None


def test_the_results_of_a_step_are_read_a_fixed_number_of_times(monkeypatch):
    read_key, read = BaseClient.read_key, []

    async def counting(client, log, key, *args, **kwargs):
        history = await read_key(client, log, key, *args, **kwargs)
        if key.endswith(b"/0"):
            read.extend(history.messages)
        return history

    monkeypatch.setattr(BaseClient, "read_key", counting)
    with simulated() as site:
        site.start("w1")
        widths = range(60)
        steps = [[("step", each) for each in widths], [("pick", each // 2) for each in widths]]
        jobs = [site.flow(*steps) for _ in range(2)]
        assert [site.result(job) for job in jobs] == [[29, "picked"]] * 2
        assert len(read) <= 2 * 2 * len(widths)


def test_a_cached_step_gives_way_to_one_that_has_run_again():
    with simulated() as site:
        site.start("w1")
        job = site.flow([("step", each) for each in range(10)], [("pick", 0)])
        site.result(job)
        backend = job._backend

        async def first_value():
            trackers = await backend.previous_step(InFlow(id=job.id, step=1), lambda each: each)
            return (await trackers[0].wait(0)).outcome.value

        assert site.run(first_value()) == [0]
        journal = site.journal(job)
        result = JobOutcome(task="step", id="other", value=[7]).encode()
        site.run(journal.defer(Succeeded(members=[0]), step=0, results={0: result}))
        site.run(journal.flush())
        assert site.run(first_value()) == [7]


def test_the_previous_jobs_have_their_progress():
    with simulated() as site:
        site.start("w1")
        job = site.flow([("step", 3), ("step", 4)], [("step", 5, 20)], [("reports",)])
        assert site.result(job) == [5]
        assert site.run(job.aprogress()) == Progress(4, 4)


def test_a_flow_outwaits_the_workers_of_another_service():
    with simulated(delivery_limit=3) as site:
        for name in "m1", "m2", "m3":
            site.start(name, site.mail)
        job = site.chain(3)
        site.world.run(300)
        before = site.run(job.astatus())
        site.world.run(120)
        status = site.run(job.astatus())
        assert 0 < status.delivery_count - before.delivery_count <= 16
        assert "the queue 'shop' is not declared in this worker" in status.error
        assert "'shop' is not declared" in site.journal(job).state.problem
        [stats] = site.run(site.client.queue_stats("raftq-flows"))
        assert stats.subscriptions["default"].oldest_age > 400  # So the usual alert fires.

        mail = site.world.client_process.call(site.mail)
        assert site.run(site.flow([("send",)], sender=mail).aresult(2)) == "sent"
        site.start("w1")
        assert site.run(job.aresult(125)) == 6


def test_many_waiting_flows_are_delivered_at_a_bounded_rate(monkeypatch):
    monkeypatch.setattr("raftq.jobs.flows.flow_deliveries._RETURNS_PER_SECOND", 1)
    with simulated() as site:
        jobs = [site.chain(1, number) for number in range(40)]
        site.start("m1", site.mail)
        site.world.run(60)
        deliveries = sum(site.run(job.astatus()).delivery_count for job in jobs)
        assert deliveries <= 60 + 4 * len(jobs)
        site.start("w1")
        assert [site.result(job) for job in jobs] == list(range(40))


def test_a_retry_finds_the_call_in_doubt_that_a_worker_could_not_look_for(monkeypatch):
    async def find_nothing(_journal, _plan):
        return []

    monkeypatch.setattr("raftq.jobs.flows.runner.find_in_doubt", find_nothing)
    with simulated() as site:
        job = site.flow([("step", 1, 3 * WINDOW)])
        site.start("w1")
        site.world.until(lambda: site.runs, 60)
        site.machines["w1"].kill()
        site.world.run(2 * WINDOW)
        site.start("w2")
        with pytest.raises(JobFailed, match="may have been sent"):
            site.result(job)
        details = site.run(find_job(site.client, job.id, None))
        site.run(RetryOrCancel(site.client, "retry").change([details.seen]))
        assert site.result(job) == [1]
        assert site.run(site.stored()) == [1]


def test_another_service_does_not_take_an_early_ack_for_a_success():
    with simulated() as site:
        job = site.flow([("early",)])
        site.start("w1")
        site.world.until(lambda: site.runs, 60)
        site.world.run(1)
        site.machines["w1"].kill()
        site.start("m1", site.mail)
        site.world.run(60)
        assert "'shop' is not declared" in site.run(job.astatus()).error
        site.start("w1")
        with pytest.raises(JobFailed, match="no outcome"):
            site.result(job)


def test_the_advice_after_a_members_retry_follows_its_flow():
    async def advice(job, **claim):
        [member] = (await FlowJournal.open(site.client, JobId.parse(job.id))).state.death.failed
        seen = (await find_job(site.client, member.id, None)).seen
        seen.call.flow.update(claim)
        return await advise_on_flows(site.client, {seen.call.flow["id"]: seen.place.queue})

    with simulated() as site:
        job = site.flow([("step", -1)], [("step", 2)])
        site.start("w1")
        with pytest.raises(JobFailed):
            site.result(job)
        site.stop("w1")
        [dead] = site.run(advice(job))
        assert dead.needs_retry
        assert str(dead) == f"the flow {job.id} is dead, and goes on only if it is retried too"
        for claimed in "nonsense", "other." + job.id, job.id.replace("raftq-flows", "shop"):
            assert site.run(advice(job, id=claimed)) == []

        site.run(site.client.redrive("raftq-flows"))
        [running] = site.run(advice(job))
        assert not running.needs_retry
        assert running.need.startswith("goes on")
        site.run(site.client.purge_queue("raftq-flows"))
        assert "has ended" in site.run(advice(job))[0].need


@pytest.mark.parametrize("outage", [None, 2 * WINDOW])
def test_an_abort_at_each_write_of_a_step_stops_its_job(outage):
    with simulated() as site:
        for point in range(3, 12):
            with pytest.MonkeyPatch.context() as patch:
                reached = interrupt_at(patch, site, point)
                first = 10 * point
                steps = [("step", first)], [("step", first + 1, 600)], [("step", first + 2)]
                job = site.flow(*steps)
                site.start("w1")
                site.world.until(lambda: reached, 60)  # noqa: B023
            if outage is not None:
                site.machines["w1"].kill()
                site.world.run(outage)
            aborting = site.world.client_process.spawn(job.aabort(timeout=100))
            if outage is not None:
                site.world.run(1)
                site.start("w1")
            site.world.until(aborting.done, 120)
            assert aborting.result()
            site.world.run(5)
            assert site.run(site.client.describe_queue("shop")).depth == 0
            assert site.runs[first + 1] <= 1
            assert site.runs[first + 2] == 0
            site.stop("w1")


def test_no_step_begins_after_an_abort_between_two_steps():
    """The abort finds no job to stop, and cannot cancel the flow, which is in flight to a worker that is cut off."""
    with simulated(visibility_timeout=10) as site:
        site.run(site.client.create_queue("shop", dedup_window=WINDOW, delay=2, visibility_timeout=2))
        job = site.flow([("step", 1)], [("step", 2)])
        site.start("w1")
        site.world.run(1.5)
        assert site.run(site.stored()) == [1]
        site.world.fabric.partition(["w1"], ["n1"])
        site.start("w2")
        site.world.until(lambda: site.runs, 60)
        site.world.run(0.5)
        assert site.run(site.client.describe_queue("shop")).depth == 0
        assert not site.run(job.aabort(timeout=0))
        site.world.run(20)
        assert site.run(site.stored()) == [1], "a step began after the abort had returned"
        assert site.run(job.astatus()).reason == "cancelled"


def test_an_on_failure_waits_for_a_worker_that_has_its_queue():
    async def start(jobs):
        async with jobs.flow() as flow:
            flow.add(jobs.by_name["step"], 1, 600)
            flow.on_failure(jobs.by_name["step"], 2)
        return flow.job

    with simulated() as site:
        job = site.run(start(site.sender))
        site.start("w1")
        site.world.until(lambda: site.runs, 60)
        site.world.run(1)
        site.machines["w1"].kill()
        site.world.run(10)
        site.run(site.client.purge_queue("shop"))
        site.start("m1", site.mail)
        site.world.run(3 * WINDOW)
        assert site.journal(job).state.death is not None
        site.start("w1")
        with pytest.raises(JobFailed, match="step 1 has failed"):
            site.result(job)
        site.world.run(5)
        assert site.runs[2] == 1


def test_an_abort_is_confirmed_only_once_a_slow_job_has_stopped():
    events = []

    def service():
        jobs = site.shop()

        @jobs.task(name="slow to stop", queue="shop")
        async def slow_to_stop():
            events.append("started")
            try:
                await asyncio.sleep(600)
            finally:
                await asyncio.sleep(60)
                events.append("stopped")

        jobs.by_name["slow to stop"] = slow_to_stop
        return jobs

    with simulated() as site:
        # The worker is still sending the step, because the queue has space for one job.
        site.run(site.client.create_queue("shop", max_messages=1, dedup_window=WINDOW))
        sender = site.world.client_process.call(service)
        job = site.flow([("slow to stop",), ("step", 1)], [("step", 2)], sender=sender)
        site.start("w1", service)
        site.world.until(lambda: events, 60)
        site.world.run(1)
        assert site.run(job.aabort(timeout=100))
        assert events == ["started", "stopped"], "the abort was confirmed while a job ran"
        site.world.run(5)
        assert not site.runs
