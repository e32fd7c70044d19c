"""A real worker reports each failure, and gives tasks the main thread and the loop of `on_start`."""

import json
import re
import subprocess

import pytest
from django_shop import Shop
from support.waiting import until

pytestmark = pytest.mark.cluster

SETTINGS = """
import django
from shop.settings import *
ADMINS = ["a@example.invalid" if django.VERSION >= (6,) else ("a", "a@example.invalid")]
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = os.path.join(os.path.dirname(__file__), "mail")
LOGGING = {
    "version": 1,
    "handlers": {"out": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["out"], "level": "INFO"},
}
"""


@pytest.mark.parametrize("flags", [[], ["--processes=1"]])
def test_every_failure_is_signalled_logged_and_mailed(tmp_path, raftq_cluster, raftq_client, flags):
    shop = Shop(
        tmp_path,
        {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")},
        url=raftq_cluster.url,
        queue_options={"delivery_limit": 1},
        tasks={
            "shop.unruly.hangs": {"max_handling_time": 0.5} if flags else {},
            "shop.unruly.lingers": {"soft_time_limit": 0.2},
        },
    )
    (tmp_path / "mailing.py").write_text(SETTINGS)
    failures = {"raises": "ValueError", "lingers": "TimeoutError", "dies": "ProcessDied", "hangs": "TimeoutError"}
    if not flags:
        del failures["dies"], failures["hangs"]
    settings = "--settings=mailing", f"--pythonpath={tmp_path}"
    hook = "--on-start=shop.unruly:start"
    with shop.worker(*flags, *settings, hook, "--shutdown-timeout=0") as worker:
        shop.wait_for_log("consuming 'default'")
        for name in ("uses_loop", "uses_signals", *failures):
            raftq_client.send("default", json.dumps({"task": f"shop.unruly.{name}"}).encode())
            shop.wait_for_log(f"finished {name}")
        until(lambda: len(raftq_client.dead_letters("default")) == len(failures))
        raftq_client.send("default", b'{"task": "shop.unruly.waits"}')  # To be abandoned is no failure.
        shop.wait_for_log("waiting\n")
        worker.terminate()
        assert worker.wait(60) == 1
    log = shop.log.read_text()
    assert "cleaned up\n" in log
    assert re.findall(r"finished (\w+) \['?(\w*)", log) == [("uses_loop", ""), ("uses_signals", ""), *failures.items()]
    assert re.findall(r"the handler failed on shop\.unruly\.(\w+)", log) == list(failures)
    mail = "".join(each.read_text() for each in tmp_path.glob("mail/*"))
    assert sorted(re.findall(r"Subject:.*?unruly\.(\w+)", mail, re.DOTALL)) == sorted(failures)


def test_a_soft_limit_leaves_no_subprocess(tmp_path, raftq_cluster, raftq_client):
    shop = Shop(
        tmp_path,
        {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")},
        url=raftq_cluster.url,
        tasks={"shop.unruly.converts": {"soft_time_limit": 1, "delivery_limit": 1}},
    )
    with shop.worker("--processes=1", "--on-start=shop.unruly:start"):
        shop.wait_for_log("consuming 'default'")
        raftq_client.send("default", b'{"task": "shop.unruly.converts"}')
        (pid,) = until(lambda: re.findall(r"converter (\d+)", shop.log.read_text()))
        command = ["ps", "-o", "stat=", "-p", pid]
        until(
            lambda: subprocess.run(command, capture_output=True, check=False).stdout,
            holds=lambda state: state.strip()[:1] in {b"", b"Z"},
        )
