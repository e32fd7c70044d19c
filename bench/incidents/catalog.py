"""The incidents. Each keeps the mechanism of its source, with invented names, rates and times."""

import asyncio
import errno
import time
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Final

from bench.incidents.incident import CUSTOMERS, Culprit, Incident, poisson
from bench.incidents.parts import Arrival, Attempt, Pool, Queue, Task
from bench.incidents.stage import Stage, WorkerProcess
from raftq.jobs import Retry


class Onfido(Incident):
    """Requests to some customers' endpoints timed out, and used up the capacity for all webhooks.

    The service was scaled up.
    """

    title = "Delays in Webhook delivery in EU region"
    address = "https://status.onfido.com/incidents/gln2wqcrc8wq"
    cause = (
        "The webhooks of two customers in twelve time out after 6 s and are retried, which holds "
        "most slots, so everyone's wait; more workers end the waits, but not the timeouts."
    )
    culprit = Culprit(task="deliver_webhook", customer="customer-03, customer-08")
    calm_seconds = 70.0
    webhooks = Queue("webhooks")
    tasks = (Task("deliver_webhook", webhooks, rate=4.0, seconds=0.3),)
    reserve = Pool("reserve", (webhooks,), size=0, slots=20)
    pools = (Pool("dispatcher", (webhooks,), size=2, slots=3), reserve)

    def handle(self, attempt: Attempt) -> None:
        if attempt.is_during_fault and attempt.customer in ("customer-03", "customer-08"):
            time.sleep(6.0)
            raise TimeoutError(f"hooks.{attempt.customer}.example did not answer in 6 s")
        super().handle(attempt)

    async def unfold(self, stage: Stage) -> None:
        stage.begin_fault()
        await stage.until(self.repair)
        stage.start(self.reserve)
        stage.start(self.reserve)


class Keboola(Incident):
    """A short restart of a database failed the running jobs, and half of the workers never came back.

    The rest could not keep up, until all were replaced and more were added.
    """

    title = "Job errors in the EU region: post-mortem"
    address = "https://status.keboola.com/job-errors-in-the-eu-region-post-mortem"
    cause = (
        "Two of four workers die in a database outage of 4 s and are not restarted, "
        "and the other two are too few for the usual load."
    )
    culprit = Culprit(worker="runner-1, runner-2")
    calm_seconds = 75.0
    fault_seconds = 105.0
    components = Queue("components")
    tasks = (
        Task("run_extractor", components, rate=2.5, seconds=1.8),
        Task("run_writer", components, rate=1.5, seconds=2.2),
    )
    runners = Pool("runner", (components,), size=4, slots=3)
    replacements = Pool("replacement", (components,), size=0, slots=8)
    pools = (runners, replacements)

    def handle(self, attempt: Attempt) -> None:
        if attempt.is_during_fault:
            time.sleep(attempt.seconds / 2)
            raise ConnectionRefusedError("cannot reach the database of locks")
        super().handle(attempt)

    async def unfold(self, stage: Stage) -> None:
        stage.begin_fault()
        for worker in stage.running(self.runners)[:2]:
            await asyncio.sleep(2.0)
            stage.kill(worker)
        stage.end_fault()
        await stage.until(self.repair)
        for worker in [stage.start(self.replacements) for _ in range(3)]:
            await stage.ready(worker)
        for worker in stage.running(self.runners):
            stage.stop(worker)


class GitLab(Incident):
    """A migration dropped an index. Slow queries overloaded the database, and jobs of many kinds waited."""

    title = "2026-01-06: Sidekiq queueing SLO violation on urgent-cpu-bound shard (apdex 73.88%)"
    address = "https://gitlab.com/gitlab-com/gl-infra/production/-/issues/21046"
    cause = (
        "Without its index verify_signature takes 15 times as long, and the loaded database makes "
        "the other tasks of the same workers take 4 times as long; nothing fails."
    )
    culprit = Culprit(task="verify_signature")
    calm_seconds = 85.0
    fault_seconds = 85.0
    merge_requests = Queue("merge-requests")
    pipelines = Queue("pipelines")
    tasks = (
        Task("verify_signature", merge_requests, rate=1.0, seconds=0.4),
        Task("prepare_diff", merge_requests, rate=1.5, seconds=0.5),
        Task("create_pipeline", pipelines, rate=2.5, seconds=0.5),
    )
    pools = (Pool("urgent", (merge_requests, pipelines), size=2, slots=4),)

    def handle(self, attempt: Attempt) -> None:
        slowdown = 15 if attempt.task == "verify_signature" else 4
        time.sleep(attempt.seconds * (slowdown if attempt.is_during_fault else 1))


class GitHubWebhooks(Incident):
    """A lasting spike of events backed up the queue of webhooks, until its sources were blocked."""

    title = "GitHub Availability Report: August 2023 (August 15)"
    address = "https://github.blog/2023-09-13-github-availability-report-august-2023/"
    cause = (
        "One customer quadruples the rate of events, to more than the subscription webhooks can "
        "handle; the quicker subscription timeline keeps up."
    )
    culprit = Culprit(customer="customer-07")
    unharmed = ("events/timeline",)
    calm_seconds = 75.0
    fault_seconds = 75.0
    events = Queue("events", "plain", subscriptions=("webhooks", "timeline"))
    tasks = (Task("push", events, rate=3.0, seconds=0.5),)
    pools = (
        Pool("webhooks", (events,), size=2, slots=2, subscription="webhooks"),
        Pool("timeline", (events,), size=1, slots=2, subscription="timeline"),
    )

    def arrivals(self, task: Task, random: Random) -> Iterator[Arrival]:
        yield from super().arrivals(task, random)
        for arrival in poisson(3 * task.rate, self.start, self.repair, random):
            yield replace(arrival, customer="customer-07")

    def handle(self, attempt: Attempt) -> None:
        time.sleep(attempt.seconds / (10 if attempt.pool == "timeline" else 1))


class Activepieces(Incident):
    """After a deploy, a flow that had paused began again in place of resuming, and so paused forever.

    The growing number of such flows delayed all others.
    """

    title = "Postmortem of March 19, 2026: Redis and delay overload"
    address = "https://www.activepieces.com/docs/handbook/engineering/postmortems/2026-03-19-redis-and-delay-overload"
    cause = (
        "After a deploy every run_paused_flow job postpones itself again and again, not just once, "
        "so none ends, and their repeats come to fill the slots."
    )
    culprit = Culprit(task="run_paused_flow")
    calm_seconds = 65.0
    fault_seconds = 120.0
    flows = Queue("flows")
    tasks = (Task("run_flow", flows, rate=2.5, seconds=0.4), Task("run_paused_flow", flows, rate=1.0, seconds=0.6))
    engines = Pool("engine", (flows,), size=2, slots=2)
    pools = (engines,)

    def handle(self, attempt: Attempt) -> None:
        super().handle(attempt)
        is_at_beginning = attempt.delivery_count == 1 or attempt.is_during_fault
        if attempt.task == "run_paused_flow" and is_at_beginning:
            raise Retry(3.0, count=False)

    async def unfold(self, stage: Stage) -> None:
        stage.begin_fault()
        await stage.deploy(self.engines)
        await stage.until(self.repair)
        stage.end_fault()
        await stage.deploy(self.engines)


class Wikimedia(Incident):
    """A release for one group of wikis changed how jobs were encoded. Several kinds then never ran."""

    title = "Incident documentation/2019-04-17 Jobqueue"
    address = (
        "https://wikitech-static.wikimedia.org/w/index.php"
        "?title=Incident_documentation/2019-04-17_Jobqueue&direction=prev&oldid=589296"
    )
    cause = (
        "Half of the senders call two tasks with an argument that no worker knows, so those jobs "
        "never run, even after the senders are rolled back; other jobs of the queue are on time."
    )
    culprit = Culprit(task="mass_message, rename_user")
    wiki = Queue("wiki")
    tasks = (
        Task("refresh_links", wiki, rate=2.5, seconds=0.3),
        Task("mass_message", wiki, rate=1.0, seconds=0.5),
        Task("rename_user", wiki, rate=0.4, seconds=0.8),
    )
    pools = (Pool("jobrunner", (wiki,), size=2, slots=3),)

    def arrivals(self, task: Task, random: Random) -> Iterator[Arrival]:
        for arrival in super().arrivals(task, random):
            is_new = self.start <= arrival.sent < self.repair and arrival.customer in CUSTOMERS[:6]
            if is_new and task.name != "refresh_links":
                yield replace(arrival, more_arguments={"page_title": "Main_Page"})
            else:
                yield arrival


class Drake(Incident):
    """The first message of an SQS FIFO queue failed at each delivery, and four idle consumers waited.

    The queue moved again once the build that it tripped over was removed by hand.
    """

    title = "CDash: Investigate SQS FIFO Queues"
    address = "https://github.com/RobotLocomotion/drake/issues/11192"
    cause = (
        "All messages are in one FIFO group. One fails and is not deleted, so it returns after each "
        "visibility timeout and blocks all behind it."
    )
    culprit = Culprit(key="cdash", customer="customer-99")
    fault_seconds = 95.0
    submissions = Queue("submissions.fifo", "sqs", {"FifoQueue": "true", "VisibilityTimeout": "15"})
    tasks = (Task("cdash", submissions, rate=1.2, seconds=0.2),)
    pools = (Pool("parser", (submissions,), size=2, slots=2),)

    def arrivals(self, task: Task, random: Random) -> Iterator[Arrival]:
        yield from super().arrivals(task, random)
        second = self.start + 0.5  # The fault has begun by then.
        yield Arrival(due=second, sent=second, customer="customer-99")

    def handle(self, attempt: Attempt) -> None:
        super().handle(attempt)
        if attempt.is_during_fault and attempt.customer == "customer-99":
            raise RuntimeError("cannot delete the existing build")


class Wellcome(Incident):
    """A library's upgrade broke a service. Nobody noticed for two days, and its queue kept messages for one.

    The source reports the loss, and links to the retrospective of 2024-10-07.
    """

    title = "Increase default message retention for scaling services"
    address = "https://github.com/wellcomecollection/catalogue-pipeline/pull/2737"
    cause = (
        "A deploy stops the workers, and the new ones crash before they connect, so nothing "
        "consumes the queue, and messages are discarded at its message_ttl of 50 s."
    )
    calm_seconds = 70.0
    fault_seconds = 115.0
    updates = Queue("id-minter", "plain", {"message_ttl": 50.0, "on_expiry": "discard"})
    tasks = (Task("mint_id", updates, rate=2.5, seconds=0.4),)
    minters = Pool("minter", (updates,), size=2, slots=2)
    pools = (minters,)

    def load(self, *, is_during_fault: bool) -> None:
        if is_during_fault:
            raise RuntimeError("the table of schema versions is missing")

    async def unfold(self, stage: Stage) -> None:
        stage.begin_fault()
        for worker in stage.running(self.minters):
            stage.stop(worker)
        while stage.now < self.repair - 20.0:
            stage.start(self.minters)
            await asyncio.sleep(20.0)
        await stage.until(self.repair)
        stage.end_fault()
        for _ in range(self.minters.size):
            stage.start(self.minters)


class GitHubActions(Incident):
    """After a change, worker nodes went over a wrong memory limit and restarted, so less got done."""

    title = "Incident with Actions (September 27, 2023)"
    address = "https://www.githubstatus.com/incidents/tpykx175y6jt"
    cause = (
        "Each worker is killed for its memory after 6 to 12 s, whatever it runs, and restarted "
        "9 s later; no job is to blame."
    )
    culprit = Culprit(pool="streamer")
    fault_seconds = 80.0
    runs = Queue("workflow-runs")
    tasks = (Task("start_run", runs, rate=2.0, seconds=1.6), Task("update_status", runs, rate=2.0, seconds=1.0))
    streamers = Pool("streamer", (runs,), size=3, slots=3)
    pools = (streamers,)

    async def unfold(self, stage: Stage) -> None:
        workers = stage.running(self.streamers)
        await asyncio.gather(*(self._kill_repeatedly(stage, worker) for worker in workers))

    async def _kill_repeatedly(self, stage: Stage, worker: WorkerProcess) -> None:
        random = Random(worker.name)
        await asyncio.sleep(random.uniform(0.0, 8.0))
        while stage.now < self.repair:
            stage.kill(worker)
            await asyncio.sleep(9.0)
            worker = stage.start(self.streamers)
            await stage.ready(worker)
            await asyncio.sleep(random.uniform(6.0, 12.0))


class WorkQueue(Incident):
    """A worker on a host without a system library failed everything, and so took a great many tasks."""

    title = "Option to remove workers from work_queue manually"
    address = "https://github.com/cooperative-computing-lab/cctools/issues/463"
    cause = (
        "A fourth worker joins and fails every message at once, so it is always free, "
        "and a message can use up its deliveries there. Nobody repairs it."
    )
    culprit = Culprit(worker="newcomer-1")
    calm_seconds = 90.0
    fault_seconds = None
    analyses = Queue("analyses", "plain")
    tasks = (Task("analyse_sample", analyses, rate=2.5, seconds=1.6),)
    newcomers = Pool("newcomer", (analyses,), size=0, slots=2)
    pools = (Pool("host", (analyses,), size=3, slots=2), newcomers)

    def handle(self, attempt: Attempt) -> None:
        if attempt.pool == self.newcomers.name:
            time.sleep(0.02)
            raise OSError("libgfortran.so.3: cannot open shared object file")
        super().handle(attempt)

    async def unfold(self, stage: Stage) -> None:
        stage.start(self.newcomers)


class NextQS(Incident):
    """A misconfigured component silently stopped sending scheduled tickets. All came after the repair."""

    title = "Scheduled Ticket Processing"
    address = "https://status.nextqs.com/incidents/c69lz2lqcs32"
    cause = (
        "The sender of admit_scheduled_ticket sends nothing for 90 s, and then all that it owes "
        "at once, which delays the other task too. The workers are well throughout."
    )
    culprit = Culprit(task="admit_scheduled_ticket")
    calm_seconds = 85.0
    tickets = Queue("tickets")
    tasks = (
        Task("admit_walk_in", tickets, rate=1.5, seconds=0.5),
        Task("admit_scheduled_ticket", tickets, rate=2.0, seconds=0.5),
    )
    pools = (Pool("desk", (tickets,), size=2, slots=2),)

    def arrivals(self, task: Task, random: Random) -> Iterator[Arrival]:
        for arrival in super().arrivals(task, random):
            is_held = self.start <= arrival.due < self.repair
            if is_held and task.name == "admit_scheduled_ticket":
                yield replace(arrival, sent=self.repair)
            else:
                yield arrival


class DocsRs(Incident):
    """The build server's disk filled up, and nearly every build failed. They were queued again afterwards."""

    title = "docs.rs outage postmortem"
    address = "https://blog.rust-lang.org/inside-rust/2019/10/24/docsrs-outage-postmortem.html"
    cause = (
        "The only worker's disk is full, so every build fails, and most die after three attempts. "
        "The dead ones are redriven after the repair, which makes a backlog."
    )
    culprit = Culprit(task="build_crate", worker="builder-1")
    calm_seconds = 75.0
    fault_seconds = 100.0
    builds = Queue("builds")
    tasks = (Task("build_crate", builds, rate=1.5, seconds=1.4, options={"delivery_limit": 3}),)
    pools = (Pool("builder", (builds,), size=1, slots=6),)

    def handle(self, attempt: Attempt) -> None:
        if attempt.is_during_fault:
            time.sleep(attempt.seconds / 4)
            raise OSError(errno.ENOSPC, "No space left on device", f"/opt/docs/{attempt.customer}")
        super().handle(attempt)

    async def unfold(self, stage: Stage) -> None:
        await super().unfold(stage)
        await asyncio.sleep(8.0)
        dead = (await stage.client.describe_queue(self.builds.name)).dead
        await stage.client.redrive(self.builds.name)
        stage.note("redrive", queue=self.builds.name, dead=dead)


INCIDENTS: Final[dict[str, type[Incident]]] = {
    "activepieces": Activepieces,
    "docs-rs": DocsRs,
    "drake": Drake,
    "github-actions": GitHubActions,
    "github-webhooks": GitHubWebhooks,
    "gitlab": GitLab,
    "keboola": Keboola,
    "nextqs": NextQS,
    "onfido": Onfido,
    "wellcome": Wellcome,
    "wikimedia": Wikimedia,
    "work-queue": WorkQueue,
}
