"""The guide for other languages runs as written, with only the gateway's port changed."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePosixPath
from uuid import UUID

import pytest
from gateway_support import Site, receive

import raftq
from raftq.jobs import Jobs

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "tasks/other-languages.md").read_text(encoding="utf-8")


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def run(script, folder, **variables):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", script],
        cwd=folder,
        env={"PATH": path, "HOME": str(folder), **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.cluster
@pytest.mark.campaign("password")
@pytest.mark.parametrize("password", ["s3cret", None], ids=["secured", "open"])
def test_the_page(tmp_path, password):
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("needs curl and jq")
    if "--fail-with-body" not in run("curl --help all", tmp_path):
        pytest.skip("needs curl 7.76")
    prepare, define, enqueue, receive_results, publish, secure = blocks("sh")
    [tasks], [results] = blocks("python"), blocks("json")
    [worker] = re.findall(r"Leave `(.+?)` running", PAGE)
    (tmp_path / "tasks.py").write_text(tasks)
    with closing(Site(tmp_path / "data", admin_password=password)) as site:
        if password:
            site.url = site.url.replace("://", f"://admin:{password}@")
        assert "http://127.0.0.1:9324" in define
        shell = define.replace("http://127.0.0.1:9324", site.gateway())
        run(prepare, tmp_path, RAFTQ_URL=site.url)
        if password:
            shell += run(secure, tmp_path, RAFTQ_URL=site.url).splitlines(keepends=True)[-1]
        run(shell + enqueue * 2, tmp_path)
        run(f"{worker} --burst", tmp_path, RAFTQ_URL=site.url)
        assert sorted(run(shell + receive_results, tmp_path).splitlines()) == results.splitlines()
        run(shell + publish, tmp_path)
        with raftq.Client(site.url) as client:
            [message] = client.receive("orders", subscription="billing", wait=20)
            assert message.body == b"7 euros"
            client.send("raftq-results", b"of another service, and not JSON", key=b"other")
            only_once = receive_results.removesuffix("receive_result\n")
            assert run(shell + only_once, tmp_path) == ""
            [stats] = client.queue_stats("raftq-results")
            assert (stats.published, stats.subscriptions["shop"].depth) == (3, 0)


class Size(Enum):
    LARGE = "large"


@dataclass
class Line:
    price: Decimal


FORMS = [
    ("2030-01-31", date(2030, 1, 31)),
    ("2030-01-31T09:00:00.000Z", datetime(2030, 1, 31, 9, tzinfo=UTC)),
    ("PT90S", timedelta(seconds=90)),
    ("19.90", Decimal("19.90")),
    (str(UUID(int=1)), UUID(int=1)),
    ("/wA=", b"\xff\x00"),
    ("large", Size.LARGE),
    ({"price": "1.5"}, Line(Decimal("1.5"))),
    ("a/b", PurePosixPath("a/b")),
]


def test_typed_arguments_and_mistakes_on_a_queue_with_keys(tmp_path):
    at_once = {"unknown_task_timeout": 0, "queue_options": {"delivery_limit": 1}}
    with closing(Site(tmp_path)) as site, closing(Jobs(site.url, queue_prefix="app-", **at_once)) as jobs:
        failed = []

        @jobs.task(name="report")
        def report(value):
            failed.append(value)

        @jobs.task(name="fail", delivery_limit=1, on_failure=report)
        def fail(value: date):
            raise ValueError(value)

        def declare(kind):
            def show(value: kind) -> str:
                return repr(value)

            options = {"keep_result": True, "delivery_limit": 1}
            jobs.task(name=kind.__name__, **options)(show)

        @jobs.task(name="keyed", key="day-{day:%d}", keep_result=True)
        def keyed(day: date) -> int:
            return day.day

        @jobs.task(name="plain", keep_result=True)
        def plain(text: str | bytes, number: int, days: list[date], missing: date | None) -> str:
            return repr([text, number, days, missing])

        calls = {
            "listed": {"task": "date", "args": ["2030-01-31"], "typed_arguments": [0]},
            "plain": {"task": "plain", "args": ["abcd", "7"], "kwargs": {"days": ["2030-01-31"], "missing": None}},
            "day-31": {"task": "keyed", "args": ["2030-01-31"]},
            "invalid": {"task": "date", "args": ["soon"]},
            "failing": {"task": "fail", "args": ["2030-01-31"]},
            "unknown": {"task": "misspelled"},
            "malformed": {"task": "date", "args": 1},
        }
        for form, value in FORMS:
            kind = type(value)
            declare(kind)
            name = kind.__name__
            calls[name] = {"task": name, "args": [form]}
        jobs.worker(burst=True).run()
        sqs = site.sqs(site.gateway())
        results = sqs.create_queue(QueueName="app-raftq-results~shop")["QueueUrl"]
        for call_id, call in calls.items():
            sqs.send_message(
                QueueUrl="app-default",
                MessageBody=json.dumps(call | {"id": call_id}),
                MessageGroupId=call_id,
                MessageDeduplicationId=call_id,
            )
        jobs.worker(burst=True).run()
        records = {}
        while messages := receive(sqs, results):
            for message in messages:
                records[message["Attributes"]["MessageGroupId"]] = json.loads(message["Body"])
    assert records.pop("listed")["value"] == repr(date(2030, 1, 31))
    assert records.pop("plain")["value"] == repr(["abcd", "7", [date(2030, 1, 31)], None])
    assert records.pop("day-31")["value"] == 31
    assert "does not fit" in records.pop("invalid")["error"]
    assert records.pop("unknown")["error"].startswith("UnknownTask")
    values = {name: record["value"] or record["error"] for name, record in records.items()}
    assert values == {type(value).__name__: repr(value) for _, value in FORMS}
    assert failed == [date(2030, 1, 31)]
