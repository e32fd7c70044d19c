"""Real workers tell of each failure: in a JSON log, through `on_failure`, and to Sentry."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import jobs_world as world
import pytest
from support.sentry_file import read_events, summary
from support.waiting import until

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs

pytestmark = pytest.mark.cluster
HERE = Path(__file__).parent


@pytest.fixture
def python(cluster, prefix, tmp_path):
    def python(*arguments, status=0):
        paths = os.pathsep.join([str(HERE.parent), os.environ.get("PYTHONPATH", "")])
        env = {"RAFTQ_URL": cluster.url, "PREFIX": prefix, "EVENTS": str(tmp_path / "events")}
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=HERE,
            env=os.environ | env | {"PYTHONPATH": paths},
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert done.returncode == status, done.stderr
        return done

    return python


@pytest.fixture
def work(python, monkeypatch):
    def work(*flags, status=0):
        """Return the records of the log, and what `on_failure` has printed."""
        if any("--processes" in flag for flag in flags):
            monkeypatch.setenv("HAS_PROCESSES", "1")
        command = "raftq", "worker", "--app=failing_app", "--burst", "--log-json"
        done = python("-m", *command, *flags, status=status)
        noted = [line.split()[1] for line in done.stdout.splitlines() if line.startswith("noted")]
        return [json.loads(line) for line in done.stderr.splitlines()], noted

    return work


def enqueue(jobs, name, text=None):
    return jobs.remote(f"failing_app.{name}", queue="default").enqueue(text=text or name)


def test_each_failure_in_a_handler_process_is_told_once(jobs, client, prefix, work, tmp_path):
    errors = {
        "crashes": ["ProcessDied"],
        "hangs": ["TimeoutError"],
        "raises": ["ValueError"] * 2,
        "retries": ["JobDied"],
        "rejects": ["JobDied"],
    }
    ids = {name: enqueue(jobs, name).id for name in errors}
    client.send(f"{prefix}default", b"no call")
    records, noted = work("--processes=1", "--prefetch=0")
    assert sorted(noted) == sorted(errors)
    dead = [each.get("job_id", "") for each in records if "cause" in each]
    assert sorted(dead) == sorted(["", *ids.values()])
    story = [each for each in records if each.get("job_id") == ids["raises"]]
    assert sum("in raises" in each.get("exception", "") for each in story) == 2
    [retry] = [each for each in story if "retry_seconds" in each]
    assert (retry["task"], retry["attempt"], retry["delivery_limit"]) == ("failing_app.raises", 1, 2)
    expected = [(f"failing_app.{name}", ids[name], each) for name in errors for each in errors[name]]
    expected.append((f"{prefix}default", "", "MalformedTask"))
    assert sorted(map(summary, read_events(tmp_path / "events"))) == sorted(expected)


def test_async_jobs_have_their_own_scopes_and_no_threads(jobs, work, tmp_path):
    texts = {enqueue(jobs, "overlaps", text).id: text for text in ("one", "two")}
    work("--concurrency=2", "--queue=default")
    events = read_events(tmp_path / "events")
    assert len(events) == 2
    for event in events:
        assert event["tags"].keys() & {"one", "two"} == {texts[event["tags"]["job_id"]]}
        assert event["exception"]["values"][-1]["value"] == "1 threads"  # The pool keeps one idle.


def test_a_job_that_kills_its_worker_is_named_before_it_runs_again(create, work):
    jobs = create(queue_options={"backoff": "1ms"})
    job = enqueue(jobs, "crashes")
    for is_back in False, True:
        records, _ = work("--concurrency=2", status=-signal.SIGKILL)
        named = [each["job_id"] for each in records if "starts again" in each["event"]]
        assert named == [job.id] * is_back
        isolated = [each["job_id"] for each in records if "must run alone" in each["event"]]
        assert isolated == named
        until(lambda: job.status().state == "ready")
    records, noted = work()
    [death] = [each for each in records if "cause" in each]
    assert f"{job.id}, attempt 1 of 1) is dead" in death["event"]
    assert (death["error"], noted) == ("its worker died during its last attempt", ["crashes"])


@pytest.mark.parametrize("flags", [[], ["--processes=1"]], ids=["threads", "processes"])
def test_a_time_limit_is_one_unhandled_event_in_the_senders_trace(python, work, tmp_path, flags):
    calls = [("sleeps", "slow cleanup"), ("blocks", "loop"), ("sleeps", "quick")]
    script = (
        "import failing_app as app, sentry_sdk\n"
        f"for name, text in {calls}:\n"
        "    print(app.jobs.remote(f'failing_app.{name}').enqueue(text=text).id)\n"
        "print(sentry_sdk.get_traceparent()[:32])"
    )
    *ids, trace_id = python("-c", script).stdout.split()
    _, noted = work("--prefetch=0", *flags)
    events = read_events(tmp_path / "events")
    assert sorted(summary(event)[1:] for event in events) == [(each, "TimeoutError") for each in ids]
    assert len(noted) == len(calls)
    for event in events:
        assert event["exception"]["values"][-1]["mechanism"]["handled"] is False
        assert event["contexts"]["trace"]["trace_id"] == trace_id


@pytest.mark.parametrize(("is_encrypted", "processes"), [(False, 0), (True, 0), (True, 1)])
def test_sentry_gets_no_local_variables_of_an_encrypted_job(
    create, work, tmp_path, monkeypatch, is_encrypted, processes
):
    if is_encrypted:
        monkeypatch.setenv("RAFTQ_ENCRYPTION_KEYS", f"*={'ab' * 32}")
    enqueue(create(), "raises")
    work(*[f"--processes={processes}"] * processes)
    errors = [error for event in read_events(tmp_path / "events") for error in event["exception"]["values"]]
    frames = [frame for error in errors for frame in error["stacktrace"]["frames"]]
    assert "raises" in {frame["function"] for frame in frames}
    assert any("vars" in frame for frame in frames) != is_encrypted
