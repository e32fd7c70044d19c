"""A real project: PostgreSQL, gunicorn, a node and workers, each in processes of its own."""

import asyncio
import socket
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from django_shop import Shop, stop
from postgres_server import running_postgres
from waiting import until

import raftq
from raftq.launcher.processes import Processes

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


@pytest.fixture
def postgres():
    with running_postgres() as server:
        yield server


@pytest.fixture
def cluster(tmp_path):
    cluster = Processes(1, data=tmp_path / "data")
    try:
        asyncio.run(cluster.start())
        yield cluster
    finally:
        cluster.kill_all()


@pytest.fixture
def shop(postgres, cluster, tmp_path):
    url = urlsplit(postgres.url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": url.username}
    database |= {"PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
    database["CONN_MAX_AGE"] = None  # Connections are kept, and nothing asks for health checks.
    shop = Shop(
        tmp_path, database, url=cluster.url, timeout=10, queue_options={"delivery_limit": 1000}
    )
    shop.manage("migrate", "--run-syncdb")
    return shop


@contextmanager
def gunicorn(shop, *options):
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def get(path):
            with closing(HTTPConnection(*listener.getsockname(), timeout=100)) as connection:
                connection.request("GET", path)
                return connection.getresponse().status

        with shop.start(
            *("gunicorn", "--workers", 2, "--bind", f"fd://{listener.fileno()}", *options),
            "shop.wsgi",
            env={"HOME": str(shop.log.parent)},
            pass_fds=[listener.fileno()],
        ):
            yield get


def attempts(postgres, *names):
    """Wait until these have run."""

    def runs():
        rows = dict(postgres.query("SELECT name, attempt FROM shop_run"))
        return rows.keys() >= set(names) and [rows[name] for name in names]

    return until(runs)


@pytest.mark.parametrize(
    ("server", "worker"),
    [
        pytest.param(["--preload"], ["--processes", 1], id="preload"),
        pytest.param([], ["--concurrency", 2], id="threads", marks=pytest.mark.soak),
    ],
)
def test_a_site_loses_no_task_to_lost_connections_a_deploy_or_an_outage(
    shop, postgres, cluster, server, worker
):
    worker = [*worker, "--backoff", "50ms", "--max-backoff", "500ms"]
    with gunicorn(shop, *server) as get:
        with shop.worker(*worker, env={"SHOP_RELEASE": "old"}) as old:
            paths = ["/ship/cancelled", "/ship/a", "/ship_async/b", "/ship/c"]
            assert [get(path) for path in paths] == [200] * 4
            assert attempts(postgres, "loaded", "a", "b", "c") == [1] * 4

            # The server drops the worker's idle connections, before each kind of task.
            for task in ("ship", "ship_async"):
                assert postgres.query(
                    "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
                    "WHERE query LIKE 'INSERT INTO \"shop_run\"%'"
                )
                assert get(f"/{task}/{task}") == 200
                assert attempts(postgres, task) == [1]

            # The site is deployed before its worker.
            assert get("/added/new") == 200
            shop.wait_for_log("UnknownTask: 'shop.tasks.added' is not declared")
            stop(old)

        cluster.kill("n1")
        with shop.worker(*worker) as new:
            assert get("/ship/refused") == 503
            shop.wait_for_log("cannot reach the queues")
            cluster.start_node("n1")
            assert attempts(postgres, "new") == [1]
            assert [get(f"/ship/after{number}") for number in range(4)] == [200] * 4
            attempts(postgres, *(f"after{number}" for number in range(4)))
            stop(new)

    names = [name for (name,) in postgres.query("SELECT name FROM shop_run WHERE name != 'loaded'")]
    assert len(names) == len(set(names)) == 10
    assert not {"cancelled", "refused"} & set(names)
    with raftq.Client(cluster.url) as client:
        left = client.describe_queue("default")
    assert (left.ready, left.in_flight, left.dead) == (0, 0, 0)
