"""The fixtures, used as an application's tests would use them."""

import asyncio
import subprocess
import sys
import tomllib
from datetime import timedelta
from pathlib import Path

import pytest

import raftq


def test_advance_moves_delays_timeouts_and_ttls(raftq_cluster, raftq_client):
    raftq_client.create_queue("q")
    raftq_client.send("q", b"later", delay=3600, ttl=7200)
    raftq_cluster.advance(3500)
    assert raftq_client.receive("q") == []
    raftq_cluster.advance(100)
    assert raftq_client.describe_queue("q").ready == 1
    assert raftq_client.receive("q")[0].delivery_count == 1
    raftq_cluster.advance("31s")
    raftq_cluster.advance(1)  # The backoff begins when the timeout takes effect.
    assert raftq_client.receive("q")[0].delivery_count == 2
    raftq_cluster.advance(timedelta(hours=2))
    assert raftq_client.receive("q") == []
    assert [each.reason for each in raftq_client.dead_letters("q")] == ["expired"]
    with pytest.raises(raftq.InvalidArgument):
        raftq_cluster.advance(-1)


def test_an_ordinary_client_works_across_months_and_failovers(raftq_cluster):
    async def main():
        async with raftq.AsyncClient() as client:
            await client.create_queue("q")
            async with client.consumer("q") as consumer:
                for body in (b"one", b"two", b"three"):
                    await client.send("q", body, deliver_at=raftq_cluster.now() + timedelta(30))
                    killed = raftq_cluster.kill_leader("q")
                    assert (await client.describe_queue("q")).partitions[0].leader != killed
                    raftq_cluster.advance(timedelta(30))
                    message = await anext(consumer)
                    assert message.body == body
                    await message.ack()
                    await consumer.flush()

    asyncio.run(main())
    with pytest.raises(raftq.QueueNotFound):
        raftq_cluster.kill_leader("missing")


def test_loading_the_entry_point_imports_neither_broker_nor_client():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    code = f"import sys, {project['entry-points']['pytest11']['raftq']}; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert not loaded & {"raftq.client", "raftq.broker.server", "raftq.embedded", "uvloop", "structlog"}


@pytest.mark.parametrize(
    ("library", "module", "extra"), [("kombu", "kombu", "celery"), ("pytest", "pytest_plugin", "pytest")]
)
def test_a_missing_extra_names_its_install_command(library, module, extra):
    code = f"import sys; sys.modules['{library}'] = None; import raftq.contrib.{module}"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert f'pip install ".[{extra}]"' in done.stderr.splitlines()[-1]


def test_an_admin_password_in_the_environment_does_not_lock_the_client_out(monkeypatch, request):
    monkeypatch.setenv("RAFTQ_ADMIN_PASSWORD", "for another cluster")
    assert request.getfixturevalue("raftq_client").create_queue("q").name == "q"
