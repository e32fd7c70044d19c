"""A real worker names a failed task by its result's id, in a JSON log and to Sentry."""

import json
from pathlib import Path

import pytest
from django_shop import Shop
from support.sentry_file import read_events, summary

pytestmark = pytest.mark.cluster

SETTINGS = """
import sys
from shop.settings import *
sys.path.append({tests!r})
from support.sentry_file import start_sentry
start_sentry({events!r})
LOGGING = {{}}
"""
ENQUEUE = "from shop.unruly import dies, raises; print('ids', dies.enqueue().id, raises.enqueue().id)"


def test_each_failure_has_the_id_and_one_event(tmp_path, raftq_cluster):
    shop = Shop(
        tmp_path,
        {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")},
        url=raftq_cluster.url,
        queue_options={"delivery_limit": 2, "backoff": "1h"},
        tasks={"shop.unruly.dies": {"delivery_limit": 1}},
    )
    events = tmp_path / "events"
    settings = SETTINGS.format(tests=str(Path(__file__).parents[2]), events=str(events))
    (tmp_path / "reporting.py").write_text(settings)
    dies, raises = shop.manage("shell", "-c", ENQUEUE).partition("ids ")[2].split()[:2]
    output = shop.manage(
        *("raftq_worker", "--burst", "--processes=1", "--log-json"),
        *("--settings=reporting", f"--pythonpath={tmp_path}"),
        "--middleware=raftq.contrib.sentry:report",
    )
    records = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    [death] = [each for each in records if "cause" in each]
    assert (death["job_id"], death["level"]) == (dies, "error")
    assert "SIGKILL" in death["error"]
    [retry] = [each["event"] for each in records if "retry_seconds" in each]
    assert f"shop.unruly.raises (job {raises}, attempt 1 of 2)" in retry
    assert "next attempt within 3600.0 s: ValueError: declined" in retry
    assert sorted(map(summary, read_events(events))) == [
        ("shop.unruly.dies", dies, "ProcessDied"),
        ("shop.unruly.raises", raises, "ValueError"),
    ]


def test_deaths_by_time_limits_and_errors_are_logged_once(tmp_path, raftq_cluster):
    shop = Shop(
        tmp_path,
        {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")},
        url=raftq_cluster.url,
        queue_options={"delivery_limit": 1},
        tasks={
            "shop.unruly.hangs": {"max_handling_time": 0.2},
            "shop.unruly.waits": {"soft_time_limit": 0.2},
            "shop.unruly.lingers": {"soft_time_limit": 0.2},
        },
    )
    names = "hangs, waits, lingers, raises"
    enqueue = f"from shop.unruly import {names}; print('ids', *[t.enqueue().id for t in ({names})])"
    ids = shop.manage("shell", "-c", enqueue).partition("ids ")[2].split()[:4]
    output = shop.manage("raftq_worker", "--burst", "--processes=1")
    deaths = [line for line in output.splitlines() if " is dead" in line]
    assert [sum(each in line for line in deaths) for each in ids] == [1] * 4
