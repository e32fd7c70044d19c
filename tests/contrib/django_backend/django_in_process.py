"""Sets up Django in this process, and runs its worker on a thread."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue

import django
import pytest
from django.conf import settings
from django.test import override_settings
from django_shop import BACKEND
from support.waiting import until

from raftq.contrib.django.management.commands import raftq_worker
from raftq.embedded.testing import ControlledCluster

settings.configure(
    INSTALLED_APPS=["raftq.contrib.django", "raftq.contrib.django.outbox"],
    TASKS={"default": {"BACKEND": BACKEND}},
    DATABASES={
        name: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for name in ("default", "second", "orders")
    },
    LOGGING_CONFIG=None,
    TIME_ZONE="Asia/Tokyo",
)
django.setup()

calls = SimpleQueue()
prefixes = (f"t{number}." for number in itertools.count())


def called():
    return calls.get(timeout=60)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ControlledCluster(data=tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def prefix():
    yield next(prefixes)
    assert calls.empty()


@pytest.fixture
def configured(cluster, prefix):
    def configured(queues_allowed=("default", "mail"), **options):
        options = {"url": cluster.url, "queue_prefix": prefix} | options
        params = {"BACKEND": BACKEND, "QUEUES": queues_allowed, "OPTIONS": options}
        other = {"BACKEND": BACKEND, "OPTIONS": options | {"queue_prefix": f"other.{prefix}"}}
        return override_settings(TASKS={"default": params, "other": other})

    return configured


@contextmanager
def working(*arguments, default_backoff=False):
    parser = raftq_worker.Command().create_parser("manage.py", "raftq_worker")
    backoff = [] if default_backoff else ["--backoff=10ms"]
    flags = vars(parser.parse_args([*backoff, *arguments]))
    with ThreadPoolExecutor(1) as pool:
        worker = raftq_worker._prepare(flags)
        running = pool.submit(worker.run)
        try:
            until(lambda: worker._health.is_consuming or (running.done() and not running.result()))
            yield worker
        finally:
            worker.stop()
            running.result()


@contextmanager
def receiving(signal, receiver):
    signal.connect(receiver)
    try:
        yield
    finally:
        signal.disconnect(receiver)
