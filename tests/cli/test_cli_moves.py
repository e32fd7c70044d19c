"""`raftq queue move`, `queue moves` and `cluster rebalance`, with the real client methods on scripted replies."""

import json
from types import SimpleNamespace

import pytest

from raftq.client.administration import cluster_admin

MOVE = ("queue", "move", "orders", "--partition", 3, "--to-group", 2)
PART = {"name": "orders", "queue": 1, "partition": 3, "source": 1, "target": 2}
STARTED = {"move": 7, "parts": [PART], "phase": "copying", "finished": False, "note": ""}
HALF = STARTED | {"copied_bytes": 1 << 20, "total_bytes": 2 << 20, "fenced": False}
MOVED = STARTED | {"phase": "switched", "finished": True}
CANCELLED = STARTED | {"phase": "cancelled", "finished": True, "note": "the disk is full"}
STEP = {"action": "partition", "group": 2, "before": [], "after": [], "running": False}
STEP |= {"blocked": None, "source": 1, "partitions": [["orders", 3]], "bytes": 3 << 20}
IDLE = {"steps": [], "rebalancing": False, "departing": {}, "staying": []}


@pytest.fixture
def script(client, monkeypatch):
    """Takes the replies in order, and returns the list of the requests."""
    monkeypatch.setattr(cluster_admin, "POLL_SECONDS", 0)

    def start(*replies):
        requests, left = [], list(replies)

        async def call(request, *_, **__):
            requests.append(request)
            if isinstance(reply := left.pop(0), Exception):
                raise reply
            return reply

        client.cluster = cluster_admin.ClusterAdmin(SimpleNamespace(call=call), 1, keep_alive=None)
        return requests

    return start


def test_a_move_waits_and_shows_its_phases(script, run):
    requests = script({"move": STARTED}, {"moves": [HALF]}, {"moves": [MOVED]})
    result = run(*MOVE, "--force")
    assert requests[0] == {
        "do": "move_partition", "name": "orders", "partition": 3, "group": 2, "force": True,
    }  # fmt: skip
    assert (result.exit_code, result.stderr) == (0, "copying\n")
    assert result.stdout == "moved partition 3 of orders from group 1 to 2\n"


def test_a_cancelled_move_fails_with_the_reason(script, run):
    script({"move": STARTED}, {"moves": [CANCELLED]})
    result = run(*MOVE)
    assert result.exit_code == 1
    assert "MoveFailed: the move was cancelled: the disk is full" in result.stderr


def test_without_waiting_in_place_and_cancelling(script, run, objects):
    script({"move": STARTED}, {"move": None}, {"moves": [STARTED]}, {"move": CANCELLED})
    assert objects(*MOVE, "--no-wait") == [{"queue": "orders", "partition": 3, "group": 2, "move": STARTED}]
    assert run(*MOVE).stdout == "partition 3 of orders is already in group 2\n"
    assert "is cancelled" in run(*MOVE[:5], "--cancel").stdout
    assert run(*MOVE[:5]).exit_code == 2


def test_moves_are_listed_with_their_progress(script, run, objects):
    script(*[{"moves": [CANCELLED, HALF]}] * 3)
    _, first, second = run("queue", "moves").stdout.splitlines()
    assert "cancelled" in first
    assert "the disk is full" in first
    assert "1.0 of 2.0 MiB" in second
    assert objects("queue", "moves", "orders") == [CANCELLED, HALF]
    assert objects("queue", "moves", "other") == []


def test_a_rebalance_shows_its_moves_and_what_it_keeps_together(script, run):
    plan = {"steps": [STEP], "notes": ["a and b stay together"], "problems": []}
    script(plan, IDLE, plan)
    lines = run("cluster", "rebalance", "--wait").stdout.splitlines()
    assert lines[1].split() == ["orders", "3", "1", "2", "3.0", "MiB"]
    assert lines[2:] == ["note: a and b stay together", "the cluster is balanced, except as noted above"]
    assert json.loads(run("cluster", "rebalance", "--dry-run", "--json").stdout)["steps"] == [STEP]


def test_an_incomplete_rebalance_fails(script, run):
    script({"steps": [STEP]}, IDLE | {"problems": ["group 2 has no quorum"]})
    result = run("cluster", "rebalance", "--wait")
    assert (result.exit_code, "balanced" in result.stdout) == (1, False)
    assert "the rebalance is incomplete: group 2 has no quorum" in result.stderr
