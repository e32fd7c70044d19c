"""Incidents on a simulated node, with the real client and the real log. None of this starts Spark."""

import asyncio
import json
from itertools import count

import pytest

pytest.importorskip("pyspark", reason="pyspark is not installed")

from spark_incident_site import SECONDS, SLO, START, STOP, Crashed, analyzed_without_spark, played

from raftq.base.limits import SECOND
from raftq.spark.analysis import aggregates
from raftq.spark.analysis.html_report import render_html


def checked_map(report):
    """The report as JSON would give it, after a check of what must hold of every report."""
    result = json.loads(json.dumps(report.to_map(), allow_nan=False))
    page = render_html(report)
    for finding in result["findings"]:
        deliveries = finding["facts"]["deliveries"]
        sentence = (
            "{acked:,} acknowledged, {failed:,} failed, {timed_out:,} timed out, "
            "{lost:,} lost with their worker, {held:,} still held".format(**deliveries)
        )
        assert sentence in finding["text"]
        assert sentence in page
        assert finding["replay_command"] is None, "the source is no archive"
        if "group_slowed" not in finding["causes"]:
            assert "healthy" not in [part["name"] for part in finding["parts"]]
    return result


@pytest.fixture
def findings_of(tmp_path):
    """A function that plays an incident, checks its report, and returns the findings."""

    def play_and_check(play, **options):
        play_and_check.site, report = played(play, tmp_path, **options)
        play_and_check.report = checked_map(report)
        return play_and_check.report["findings"]

    return play_and_check


def steady(site, queue="jobs", **options):
    site.queue(queue, **options)
    site.traffic(queue, "mail", rate=0.6)
    site.traffic(queue, "charge", rate=0.6)


def limits_of(finding):
    return [limit["option"] for limit in finding["facts"]["limits"]]


async def crash(_message):
    await asyncio.sleep(0.3)
    raise Crashed


async def fail(_message):
    raise ConnectionError("no answer")


def hang(_message):
    return asyncio.Event().wait()


def test_a_healthy_site_has_no_finding(findings_of):
    def play(site):
        steady(site)
        site.worker("jobs")
        site.worker("jobs")

    assert findings_of(play) == []


def test_a_late_delete_is_a_success(findings_of):
    def play(site):
        async def delete_late(client, _machine):
            await asyncio.sleep(START)
            leases = await client.lease("orders", max_messages=10, wait=5)
            await asyncio.sleep(4)
            await client.ack_leases("orders", [lease.handle for lease in leases])

        site.queue("orders", semantics="sqs", visibility_timeout=1)
        site.batch("orders", "ship", 10, at=START - 1)
        site.spawn(delete_late)

    [finding] = findings_of(play)
    assert (finding["causes"], finding["facts"]["acked_late"]) == (["timed_out"], 10)
    [orders] = [queue for queue in findings_of.report["queues"] if queue["name"] == "orders"]
    assert (orders["removed"], orders["slo_share"], orders["acked_late"]) == (0, 1, 10)
    assert 4 < orders["completion_seconds"]["max"] < 7


def test_jobs_that_outlast_the_visibility_timeout(findings_of):
    def play(site):
        site.queue("jobs", semantics="sqs", visibility_timeout=4)
        site.traffic("jobs", "render", rate=0.8)
        for _ in range(4):
            site.leaser("jobs", lambda: 8 if site.is_incident else 1)

    [finding] = findings_of(play)
    assert (finding["causes"][0], finding["task"]) == ("timed_out", "render")
    assert limits_of(finding) == ["visibility_timeout"]
    [jobs] = [queue for queue in findings_of.report["queues"] if queue["name"] == "jobs"]
    repeated = findings_of.site.runs["leased"] - jobs["messages"]
    assert f"{repeated} repeated runs" in finding["text"]


def test_sqs_consumers_that_die_are_not_blamed_on_the_timeout(findings_of):
    def play(site):
        site.queue("jobs", semantics="sqs", visibility_timeout=20)
        site.traffic("jobs", "render", rate=3)
        fleet = [site.leaser("jobs", lambda: 1.5) for _ in range(8)]
        site.run_until(START)
        for machine in fleet:
            machine.kill()

    [finding] = findings_of(play)
    assert finding["causes"] == ["consumers_gone"]
    assert finding["facts"]["deliveries"]["timed_out"] >= 3


@pytest.mark.parametrize("workers", [1, 4])
def test_a_job_that_crashes_its_workers(findings_of, workers):
    def play(site):
        steady(site, delivery_limit=5)
        site.batch("jobs", "convert", 1, at=START)
        for _ in range(workers):
            site.worker("jobs", convert=crash)

    findings = findings_of(play)
    assert findings_of.site.runs["convert"] == 6
    assert {(each["causes"][0], each["task"]) for each in findings} == {("job_crashed", "convert")}
    assert len({each["offset"] for each in findings}) == 1
    [dead] = [each for each in findings if each["kind"] == "dead_letters"]
    assert "lost with its worker 6 times" in dead["text"]
    assert limits_of(dead) == ["delivery_limit"]
    assert dead["facts"]["deliveries"]["lost"] >= 6


def test_workers_that_crash_whatever_they_run_blame_no_job(findings_of):
    def play(site):
        async def leak(_message):
            await site.work()
            if site.is_incident and next(handled) % 3 == 2:
                raise Crashed

        handled = count()
        steady(site, delivery_limit=50)
        site.worker("jobs", mail=leak, charge=leak)

    [finding] = findings_of(play)
    assert (finding["causes"][0], finding["task"]) == ("workers_crashed", None)


def test_workers_that_crash_once_on_each_job_of_a_task_blame_that_task(findings_of):
    def play(site):
        async def crash_once(message):
            if message.offset not in seen:
                seen.add(message.offset)
                await crash(message)

        seen = set()
        steady(site, delivery_limit=50)
        site.traffic("jobs", "convert", rate=0.5, start=START, stop=STOP)
        site.worker("jobs", convert=crash_once)

    [finding] = findings_of(play, has_healthy_queue=False)
    assert (finding["causes"], finding["task"]) == (["workers_crashed"], "convert")


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_worker_that_hangs_with_its_jobs(findings_of, is_killed):
    def play(site):
        def handle(message):
            return hang(message) if site.now > START else site.work()

        steady(site)
        machine = site.worker("jobs", slots=3, mail=handle, charge=handle)
        site.run_until(STOP)
        if is_killed:
            machine.kill()
            site.worker("jobs", slots=6)

    [finding] = findings_of(play)
    assert finding["causes"] == ["jobs_held"]
    assert finding["facts"]["deliveries"]["lost" if is_killed else "held"] >= 3
    assert finding["ongoing"] != is_killed


def test_a_new_task_that_takes_every_slot(findings_of):
    def play(site):
        steady(site)
        site.traffic("jobs", "export", rate=0.15, start=START, stop=START + 40)
        for _ in range(2):
            site.worker("jobs", export=lambda _: site.work(40))

    [finding] = findings_of(play)
    assert (finding["causes"], finding["task"]) == (["slots_taken"], "export")
    assert finding["facts"]["tasks"][0]["name"] == "export"


@pytest.mark.parametrize(
    ("option", "value"),
    [("delivery_rate", 2), ("max_in_flight", 2), ("delivery_rate_per_key", 2), ("max_in_flight_per_key", 2)],
)
def test_campaigns_that_wait_for_a_limit_are_one_finding(findings_of, option, value):
    def play(site):
        site.queue("jobs", **{option: value})
        site.traffic("jobs", "mail", rate=0.2, key=b"others")
        for at in (60, 170):
            site.batch("jobs", "campaign", 70, at=at, key=b"shop")
        site.worker("jobs", slots=20)

    [finding] = findings_of(play)
    assert finding["causes"][0] == "limit_reached"
    assert finding["title"].startswith(f"messages waited for {option}")
    assert limits_of(finding) == [option]
    assert len(finding["parts"]) == 2
    assert finding["key"] == ("shop" if option.endswith("key") else None)


def test_a_rate_so_low_that_the_queue_looks_unserved(findings_of):
    def play(site):
        site.queue("jobs", delivery_rate="2/m")
        site.batch("jobs", "campaign", 5, at=60)
        site.worker("jobs")

    [finding] = findings_of(play)
    assert finding["causes"][0] == "limit_reached"


def test_a_limit_that_was_not_reached_is_not_blamed(findings_of):
    def play(site):
        steady(site, delivery_rate=50, max_in_flight=100)
        machine = site.worker("jobs", slots=4)
        site.run_until(START)
        machine.kill()

    [finding] = findings_of(play)
    assert (finding["title"], limits_of(finding)) == ("consumers went away", [])


def test_one_process_that_serves_twelve_subscriptions_is_one_finding(findings_of, monkeypatch, tmp_path):
    sources = [("events", f"service-{number}") for number in range(12)]

    def play(site):
        site.queue("events", retain="log")
        for queue, subscription in sources:
            site.call("subscribe", queue, subscription)
        site.traffic("events", "event", rate=0.4)
        machine = site.worker(*sources, slots=24)
        site.run_until(START)
        machine.kill()
        site.run_until(STOP)
        site.worker(*sources, slots=24)

    monkeypatch.setattr(aggregates, "DETAILED_MAX", 30)
    [all_detailed] = findings_of(play)
    monkeypatch.setattr(aggregates, "DETAILED_MAX", 4)
    [few_detailed] = checked_map(analyzed_without_spark(tmp_path, slo=SLO))["findings"]
    for finding in all_detailed, few_detailed:
        assert (finding["causes"], finding["title"]) == (["consumers_gone"], "consumers went away")
        assert {(part["name"], part["subscription"]) for part in finding["parts"]} == set(sources)
        assert finding["count"] == sum(part["count"] for part in finding["parts"])


def test_incidents_at_other_times_or_with_other_causes_stay_apart(findings_of):
    def play(site):
        for queue in ("early", "late", "failing"):
            steady(site, queue, delivery_limit=100)
        machines = {queue: site.worker(queue, slots=4) for queue in ("early", "late")}
        site.worker("failing", mail=lambda each: fail(each) if site.is_incident else site.work())
        for queue, at in (("early", START), ("late", 200)):
            site.run_until(at)
            machines[queue].kill()
            site.run_until(at + 40)
            site.worker(queue, slots=8)

    findings = findings_of(play)
    assert sorted((each["name"], each["causes"][0], len(each["parts"])) for each in findings) == [
        ("early", "consumers_gone", 1),
        ("failing", "jobs_failed", 1),
        ("late", "consumers_gone", 1),
    ]


def test_a_slow_node_is_not_blamed_on_the_handlers(findings_of):
    def play(site):
        for queue in ("jobs", "other"):
            site.queue(queue)
            site.traffic(queue, "mail", rate=1.5)
            site.worker(queue, slots=1, mail=lambda _: site.work(0.2))
        disk = site.world.machines["n1"].disk
        site.run_until(START)
        disk.stall(SECOND * 6 // 10, times=100_000)
        site.run_until(STOP)
        disk.end_stalls()

    [finding] = findings_of(play)
    assert finding["causes"] == ["group_slowed"]
    assert {"jobs", "other"} <= {part["name"] for part in finding["parts"]}


def test_one_slow_queue_is_not_blamed_on_the_node(findings_of):
    def play(site):
        def handle(_message):
            return site.work(6 if site.is_incident else 1)

        steady(site)
        site.worker("jobs", slots=3, mail=handle, charge=handle)

    [finding] = findings_of(play)
    assert finding["causes"] == ["jobs_slowed"]


def test_a_queue_that_starves_another_on_a_shared_worker_is_one_finding(findings_of):
    def play(site):
        steady(site)
        site.queue("exports")
        site.traffic("exports", "export", rate=0.03, stop=START)
        site.batch("exports", "backfill", 12, at=START)
        site.worker("jobs", "exports", slots=3, backfill=lambda _: site.work(15))

    [finding] = findings_of(play)
    assert (finding["name"], finding["task"]) == ("exports", "backfill")
    assert [part["causes"] for part in finding["parts"]][1:] == [["consumers_busy"]]


def test_a_key_behind_a_failing_message_is_no_absence_of_consumers(findings_of):
    def play(site):
        site.queue("jobs", ordering="key", delivery_limit=100)
        site.traffic("jobs", "sync", rate=0.5, key=b"shop")
        site.batch("jobs", "migrate", 1, at=START, key=b"shop")
        site.worker("jobs", backoff=25, migrate=fail)

    [finding] = findings_of(play)
    assert (finding["causes"], finding["key"], finding["task"]) == (["key_blocked"], "shop", "migrate")


def test_one_consumer_that_fails_everything_is_singled_out(findings_of):
    def play(site):
        def handle(message):
            return fail(message) if site.is_incident else site.work()

        steady(site, delivery_limit=100)
        site.worker("jobs")
        site.worker("jobs", mail=handle, charge=handle)

    [finding] = findings_of(play)
    assert finding["title"] == "jobs failed on one consumer"


@pytest.mark.parametrize(("since", "title"), [(0, "always failed"), (START, "no longer succeeds")])
def test_a_rare_task_that_always_fails(findings_of, since, title):
    def play(site):
        steady(site, delivery_limit=100)
        site.traffic("jobs", "report", rate=0.1, stop=START - 5)
        site.batch("jobs", "report", 2, at=START + 5)
        site.worker(
            "jobs",
            slots=4,
            backoff=SECONDS if since == 0 else 45,
            report=lambda each: fail(each) if site.now >= since else site.work(),
        )

    [finding] = findings_of(play, slo=600)
    assert (finding["kind"], finding["task"]) == ("failing_task", "report")
    assert finding["title"] == f"report {title}"


def test_removed_messages_give_their_reason(findings_of):
    def play(site):
        site.queue("jobs", message_ttl=5, on_expiry="discard")
        site.batch("jobs", "mail", 4, at=START)

    [finding] = findings_of(play)
    assert (finding["kind"], limits_of(finding)) == ("removed", ["message_ttl"])
    assert "4 expired" in finding["text"]


@pytest.mark.parametrize(("first_wait", "kinds"), [(0, []), (30, ["slo_missed"])])
def test_a_flow_that_passes_to_the_next_worker_has_not_waited_meanwhile(findings_of, first_wait, kinds):
    async def deploy(client, _machine):
        await client.send("raftq-flows", b"plan")
        await asyncio.sleep(first_wait)
        flows = await client.receive("raftq-flows")
        await asyncio.sleep(20)
        await client.nack(flows, count=False)
        await client.ack(await client.receive("raftq-flows"))

    def play(site):
        site.queue("raftq-flows")
        site.spawn(deploy)

    assert [each["kind"] for each in findings_of(play, until=60)] == kinds
    [flows] = [each for each in findings_of.report["queues"] if each["name"] == "raftq-flows"]
    assert flows["attempts"] == 2
    assert flows["wait_seconds"]["max"] == pytest.approx(first_wait, abs=1)


def test_an_aborted_job_was_cancelled_and_not_postponed(tmp_path):
    async def abort_one_and_postpone_one(client, _machine):
        aborted, _ = await client.send_many("jobs", [b"x", b"y"])
        await client.nack(await client.receive("jobs", max_messages=2), delay=30, count=False)
        await client.cancel("jobs", [aborted], ready=True)

    def play(site):
        site.queue("jobs")
        site.spawn(abort_one_and_postpone_one)

    _, report = played(play, tmp_path, until=10)
    [endings] = [each.totals.endings for each in report.queues if each.totals.name == "jobs"]
    assert (endings.given_back, endings.postponed) == (1, 1)
