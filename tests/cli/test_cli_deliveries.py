"""The flags for fairness and delivery limits, and `raftq queue pause`, `resume` and `keys`."""

import dataclasses
from dataclasses import asdict
from unittest import mock

import cli_fakes
import pytest

from raftq import KeyBacklog, MessageStatus


@pytest.mark.parametrize("command", ["create", "update"])
def test_every_option_has_a_flag(client, objects, command):
    confirmation = ["--yes"] if command == "update" else []
    objects(
        *("queue", command, "orders", *confirmation, "--fair", "--no-paused", "--max-in-flight", 0),
        *("--max-in-flight-per-key", 2, "--delivery-rate", "600/m", "--delivery-burst", 3),
        *("--delivery-rate-per-key", "0.5", "--delivery-burst-per-key", 4),
    )
    assert client.calls[0][2] == {
        "fair": True,
        "paused": False,
        "max_in_flight": 0,
        "max_in_flight_per_key": 2,
        "delivery_rate": "600/m",
        "delivery_burst": 3,
        "delivery_rate_per_key": "0.5",
        "delivery_burst_per_key": 4,
    }


@pytest.mark.parametrize("command", ["pause", "resume"])
def test_pause_and_resume(client, objects, run, command):
    assert objects("queue", command, "orders") == [{"name": "orders", "paused": command == "pause"}]
    assert client.calls[0][:2] == (f"{command}_queue", ("orders",))
    assert client.calls[0][2].get("subscription") is None
    assert run("queue", command, "missing").stderr.startswith("QueueNotFound")


def test_a_pause_and_rates_are_shown(client, run, monkeypatch):
    config = {"paused": True, "delivery_rate": 10, "delivery_rate_per_key": "30/m"}
    for name in ("SUMMARY", "DESCRIPTION"):
        changed = dataclasses.replace(getattr(cli_fakes, name), config=config)
        monkeypatch.setattr(cli_fakes, name, changed)
    assert {"paused", "delivery_rate=10/s"} <= set(run("queue", "list").stdout.split())
    text = run("queue", "describe", "orders").stdout
    assert "raftq queue resume orders" in text
    assert "delivery_rate = 10/s" in text
    assert "delivery_rate_per_key = 30/m" in text


def test_keys_are_printed_without_control_characters(client, objects, run):
    found = [KeyBacklog(b"[red]\x1b\xff", 1, 9, 2), KeyBacklog(None, 0, 5, 0)]
    client.largest_keys = mock.AsyncMock(return_value=found)
    assert objects("queue", "keys", "orders", "--limit", 2) == [
        {"key": "[red]\x1b\\xff", "key_hash": "0000000000000001", "ready": 9, "in_flight": 2},
        {"key": None, "key_hash": "0000000000000000", "ready": 5, "in_flight": 0},
    ]
    client.largest_keys.assert_awaited_once_with("orders", subscription="default", limit=2)
    text = run("queue", "keys", "orders").stdout
    assert "[red]" in text
    assert "(no key)" in text
    assert "\x1b" not in text


@pytest.mark.parametrize(
    ("config", "text"), [({"ordering": "key"}, "raftq queue why orders"), ({"fair": True}, "no key has a backlog")]
)
def test_an_empty_list_of_keys_is_explained(client, run, config, text):
    client.largest_keys = mock.AsyncMock(return_value=[])
    client.get_queue = mock.AsyncMock(return_value=dataclasses.replace(cli_fakes.SUMMARY, config=config))
    assert text in run("queue", "keys", "orders").stdout


def test_the_status_of_messages(client, objects, run):
    found = [MessageStatus("dead", "rejected", "[red]no", 2), MessageStatus("unknown")]
    client.message_status = mock.AsyncMock(return_value=found)
    first, second = objects("queue", "status", "orders", "0/17", "2/5")
    assert first == {"partition": 0, "offset": 17, **asdict(found[0])}
    assert (second["offset"], second["state"]) == (5, "unknown")
    client.message_status.assert_awaited_once_with("orders", [(0, 17), (2, 5)], subscription="default")
    assert "[red]no" in run("queue", "status", "orders", "0/17", "2/5").stdout
    assert run("queue", "status", "orders", "17").exit_code == 2
