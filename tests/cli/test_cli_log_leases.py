"""`raftq cluster log-leases` and `end-log-lease`, with the real client methods on a scripted reply."""

import json
from types import SimpleNamespace

import pytest

from raftq.client.administration.cluster_admin import ClusterAdmin

SHARE = {"node": "n1", "age_us": 5_000_000, "left_us": 60_000_000}
SHARE |= {"entry_groups": 2, "entries": 1_500, "file_groups": 1, "file_bytes": 3 << 20}
LEASE = {"id": "2-7", "owner": "tool", "holder": "[red]\x1b[2J", "all_groups": False}
LEASE |= {"nodes": [SHARE, SHARE | {"node": "n2"}]}
DOWN = {"n3": "node n3 cannot be reached"}


@pytest.fixture
def script(client):
    """Takes the reply, and returns the list of the requests."""

    def start(**reply):
        requests = []

        async def call(request, *_):
            requests.append(request)
            return reply

        client.cluster = ClusterAdmin(SimpleNamespace(call=call), 1, keep_alive=None)
        return requests

    return start


def test_the_list_has_a_row_for_each_node_and_shows_the_holder_as_text(script, run):
    script(leases=[LEASE], problems={})
    result = run("cluster", "log-leases")
    assert result.exit_code == 0
    assert [" ".join(line.split()) for line in result.stdout.splitlines()[1:]] == [
        rf"2-7 tool [red]\x1b[2J {node} 1,500 entries of 2 groups; "
        "the files of 1 group, 3.0 MiB compacted 5 s 60 s"
        for node in ("n1", "n2")
    ]


@pytest.mark.parametrize(("command", "key"), [(["log-leases"], "leases"), (["end-log-lease", "2-7"], "ended")])
def test_a_node_that_was_not_asked_fails_the_command(script, run, command, key):
    reply = {key: [LEASE], "problems": DOWN}
    script(**reply)
    result = run("cluster", *command)
    assert result.exit_code == 1
    assert DOWN["n3"] in result.stderr
    assert "\x1b" not in result.stdout
    result = run("cluster", *command, "--json")
    assert (result.exit_code, json.loads(result.stdout)) == (1, reply)


def test_an_unknown_id_fails_but_an_owner_may_have_no_leases(script, run):
    requests = script(ended=[], problems={})
    assert run("cluster", "end-log-lease", "2-7").exit_code == 1
    assert run("cluster", "end-log-lease", "--owner", "tool").exit_code == 0
    assert requests == [{"do": "end_log_leases", "id": "2-7"}, {"do": "end_log_leases", "owner": "tool"}]
