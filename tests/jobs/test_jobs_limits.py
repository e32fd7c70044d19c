"""Values at and beyond the limits on nesting and size."""

import asyncio
import importlib
import io
import json
import subprocess
import sys
import tracemalloc
from contextlib import closing, redirect_stdout
from dataclasses import dataclass

import jobs_world as world
import pytest
from jobs_world import working
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.base.limits import MAX_DECODED_VALUES, MAX_NESTING, MIB
from raftq.base.schedule_records import ScheduleRecord
from raftq.base.task_groups import at_most
from raftq.cli.main import app as command_line
from raftq.client.internal.control_requests import ControlRequests, put_schedule_record
from raftq.errors import InvalidArgument, InvalidCall, JobFailed, MessageTooLarge
from raftq.jobs.calls.format import Call, encode
from raftq.jobs.calls.job_messages import call_in, with_all_arguments
from raftq.jobs.context import ProgressReporter

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


@dataclass
class Link:
    next: "Link | None" = None


def nested(levels, wrap=lambda value: [value]):
    value = None
    for _ in range(levels):
        value = wrap(value)
    return value


def echo(value):
    return value


def echo_link(value: Link) -> Link:
    return value


SHAPES = {
    "lists": (echo, lambda value: [value]),
    "dicts": (echo, lambda value: {"a": value}),
    "dataclasses": (echo_link, Link),
}


def shown(cluster, *words):
    result = CliRunner().invoke(command_line, ["job", *words, "--url", cluster.url])
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.parametrize(("function", "wrap"), SHAPES.values(), ids=SHAPES)
def test_the_deepest_value_passes_the_worker_and_the_tools(cluster, jobs, function, wrap):
    task = jobs.task(name="echo", keep_result=True)(function)
    value = nested(MAX_NESTING, wrap)
    job = task.enqueue(value)
    with jobs.flow() as flow:
        flow.add(task, value)
    with working(jobs):
        assert job.result(timeout=60) == value
        assert flow.job.result(timeout=60) == value
    row = json.loads(shown(cluster, "show", job.id, "--json"))
    assert row["args"] == [row["result"]]
    assert json.dumps(row["result"]) in shown(cluster, "show", job.id)


@pytest.mark.parametrize("levels", [MAX_NESTING + 1, 986, 5_000])
@pytest.mark.parametrize(("function", "wrap"), SHAPES.values(), ids=SHAPES)
def test_a_deeper_argument_is_refused(jobs, function, wrap, levels):
    task = jobs.task(name="echo")(function)
    with pytest.raises(InvalidCall, match="nested too deeply"):
        task.enqueue(value=nested(levels, wrap))
    with pytest.raises(InvalidCall, match="nested too deeply"), jobs.flow() as flow:
        flow.add(task, nested(levels, wrap))


def test_a_deeper_result_is_refused(jobs):
    job = jobs.task(name="make", keep_result=True)(lambda: nested(MAX_NESTING + 1)).enqueue()
    with working(jobs), pytest.raises(JobFailed, match=f"at most {MAX_NESTING} levels"):
        job.result(timeout=60)


def test_a_deeper_job_of_an_earlier_release_runs_and_reports_its_failure(jobs, client, prefix):
    seen = []

    def fail(value):
        seen.append(value)
        raise ValueError

    report = jobs.task(name="report")(lambda value: seen.append(value))  # noqa: PLW0108
    jobs.task(name="fail", on_failure=report, delivery_limit=1)(fail)
    report.enqueue(1)
    client.send(f"{prefix}default", encode(Call(task="fail", id="old", args=[nested(700)])))
    with working(jobs):
        until(lambda: len(seen) == 3)
    assert seen.count(nested(700)) == 2


def test_what_exceeds_a_limit_is_refused_before_it_is_copied(jobs, client, prefix):
    task = jobs.task(name="echo")(echo)
    task.enqueue(1)
    queue, text, buffer = f"{prefix}default", "x" * 40 * MIB, bytearray(40 * MIB)
    shared = nested(30, lambda value: [value, value])
    report = ProgressReporter().report
    refusals = [
        (InvalidArgument, lambda: report(1, None, text)),
        (InvalidArgument, lambda: report(1, None, shared)),
        (InvalidArgument, lambda: client.send(queue, b"", headers={"a": text})),
        (InvalidArgument, lambda: client.reader(queue, cursor=text)),
        (InvalidArgument, lambda: task.using(key=text)),
        (MessageTooLarge, lambda: task.enqueue([text] * 50)),
        (MessageTooLarge, lambda: client.send(queue, buffer)),
    ]
    for number, (error, call) in enumerate(refusals):
        tracemalloc.start()
        try:
            with pytest.raises(error):
                call()
            assert tracemalloc.get_traced_memory()[1] < 20 * MIB, number
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("odd", [1, float("-inf"), "\ud800", "NaN \\ud800"])
def test_a_call_with_very_many_values_keeps_its_identity(odd):
    args = [[odd, *range(MAX_DECODED_VALUES)]]
    body = encode(Call(task="NaN\ud800", id="Infinity", args=args, kwargs={"a": odd}, priority=3))
    call = call_in(body)
    assert (call.task, call.id, call.priority) == ("NaN\ud800", "Infinity", 3)
    assert call.kwargs == {"a": odd}
    assert call.args[0].startswith("(too large to show) [[")
    assert with_all_arguments(call, body).args == args


def test_the_commands_print_all_of_a_large_argument_and_result(cluster, jobs, prefix):
    value = list(range(2 * MAX_DECODED_VALUES))
    job = jobs.task(name="echo", keep_result=True)(echo).enqueue(value)
    assert json.loads(shown(cluster, "list", f"{prefix}default", "--json"))["args"] == [value]
    with working(jobs):
        job.result(timeout=60)
    row = json.loads(shown(cluster, "show", job.id, "--json"))
    assert (row["args"], row["result"]) == ([value], value)


def test_a_list_counts_the_calls_that_it_cannot_read_and_shows_the_others(cluster, jobs, client, prefix):
    job = jobs.task(name="echo")(echo).enqueue(1)
    queue = f"{prefix}default"
    client.send(queue, b'{"task":"echo","args":%s}' % (b"[" * 500_000 + b"]" * 500_000))
    client.send(queue, b'{"task":"echo","run_after":1e300}')
    client.send(queue, encode(Call(task="echo", id="$(touch x)", args=[nested(600)])))
    result = CliRunner().invoke(command_line, ["job", "list", queue, "--url", cluster.url])
    assert result.exit_code == 0
    first, last = result.stdout.splitlines()
    assert first.startswith(job.id)
    assert last.startswith(f"'{queue}:0:3:$(touch x)' ")
    assert "too large to show" in last
    assert "2 of the messages cannot be decrypted or decoded" in result.stderr


class Discarding(io.TextIOBase):
    """Standard output that keeps only the length of each line."""

    def __init__(self):
        self.lengths = []

    def write(self, text):
        self.lengths.append(len(text))
        return len(text)


@pytest.mark.parametrize("options", [[], ["--json"], ["--state", "succeeded", "--json"]], ids=str)
def test_a_list_without_a_limit_does_not_keep_its_messages(cluster, client, prefix, options):
    queue, count = f"{prefix}default", 200
    client.create_queue(queue, partitions=1, compression="zstd")
    for number in range(count):
        client.send(queue, encode(Call(task="echo", id=str(number), args=["x" * 1_000_000])))
    for _ in range(count if "succeeded" in options else 0):
        [message] = client.receive(queue, max_messages=1, wait=30)
        message.ack()
    words = ["job", "list", queue, "--limit", "0", "--url", cluster.url, *options]
    tracemalloc.start()
    try:
        with redirect_stdout(Discarding()) as output:
            command_line(words, standalone_mode=False)
        assert tracemalloc.get_traced_memory()[1] < 120 * MIB
    finally:
        tracemalloc.stop()
    assert len(output.lengths) == count
    assert (min(output.lengths) > 1_000_000) == ("--json" in options)


_MODELS = """
import pydantic
from raftq.jobs import Jobs

jobs = Jobs({url!r}, queue_prefix={prefix!r})

class Node(pydantic.BaseModel):
    next: "Node | None" = None

@jobs.task(name="echo", keep_result=True, delivery_limit=1)
def echo(value: Node) -> Node:
    return value
"""


def test_the_deepest_model_passes_a_worker_with_processes(cluster, prefix, tmp_path, monkeypatch):
    (tmp_path / "deep_models.py").write_text(_MODELS.format(url=cluster.url, prefix=prefix))
    monkeypatch.syspath_prepend(tmp_path)
    app = importlib.import_module("deep_models")
    value = nested(MAX_NESTING, lambda inner: app.Node(next=inner))
    words = [sys.executable, "-m", "raftq", "worker", "--app=deep_models:jobs", "--processes=2"]
    with closing(app.jobs), subprocess.Popen(words, cwd=tmp_path) as worker:
        try:
            result = app.echo.enqueue(value).result(timeout=120)
            with pytest.raises(InvalidCall):
                app.echo.enqueue(app.Node(next=value))
        finally:
            worker.terminate()
    assert result.model_dump_json() == value.model_dump_json()


def test_the_command_lists_many_pages_of_schedules(cluster, jobs, prefix):
    jobs.task(name="echo")(echo).enqueue(1)
    queue = f"{prefix}default"
    schedules = [ScheduleRecord(f"{queue} s{number}", prefix, "echo", every_us=10**9) for number in range(1_050)]

    async def store():
        async with raftq.AsyncClient(cluster.url) as sender:
            await at_most(50, (put_schedule_record(ControlRequests(sender), each, each) for each in schedules))

    asyncio.run(store())
    assert len(shown(cluster, "schedules", queue, "--json").splitlines()) == len(schedules)


def test_a_job_with_many_records_shows_its_last(cluster, jobs, client, prefix):
    job = jobs.task(name="echo", keep_result=True)(echo).enqueue("last")
    with working(jobs):
        job.result(timeout=60)
    log = f"{prefix}raftq-results"
    [record] = client.reader(log, follow=False)
    for _ in range(30):
        client.send(log, record.body.replace(b"last", b"earlier"), key=record.key)
    client.send(log, record.body, key=record.key)
    assert json.loads(shown(cluster, "show", job.id, "--json"))["result"] == "last"
