"""`raftq bench load --workload`: what each key means, and that no key is silently ignored."""

import json
import re
from pathlib import Path

import pytest

from raftq.bench.load.workload import Workload
from raftq.bench.load.workload_file import read_workload
from raftq.errors import InvalidArgument

PAGE = Path(__file__).parents[2] / "docs" / "load.md"
EXAMPLE = re.search(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]


@pytest.fixture
def read(tmp_path):
    def read_text(text, **given):
        path = tmp_path / "workloads" / "load.yaml"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return read_workload(path, given)

    return read_text


@pytest.mark.parametrize("data", [EXAMPLE, EXAMPLE.replace("\n", "\r\n").encode("utf-16"), "\ufeff---\n" + EXAMPLE])
def test_the_example(read, data):
    fields, seeks_rate = read(data)
    assert not seeks_rate
    assert Workload(**fields) == Workload(
        queues=2, partitions=3, producers=4, subscriptions=2, consumers=2, rate=5000, seconds=300
    )


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("topics: 010", {"queues": 10}),
        ("topics: '3'\nmessageSize:\npayloadFile: null", {"queues": 3}),
        ("keyDistributor: NO_KEY", {}),
        ("keyDistributor: RANDOM_NANO", {"keys": 10_000, "key_choice": "random"}),
        ("subscriptionsPerTopic: 0\nconsumerPerSubscription: 4", {"consumers": 0}),
        ("warmupDurationMinutes: 2", {"warm_up": 120}),
        (
            "consumerBacklogSizeGB: 1\nsubscriptionsPerTopic: 2",
            {"backlog": 2**19, "is_catch_up": True, "subscriptions": 2},
        ),
        ("consumerBacklogSizeGB: 0", {"backlog": 0}),
        ("consumerBacklogSizeGB: 1\nproducersPerTopic: 0", {"backlog": 2**20, "producers": 0}),
        ("useRandomizedPayloads: false\nrandomBytesRatio: 0.5", {}),
        (
            "useRandomizedPayloads: true\nrandomBytesRatio: 0.5\nrandomizedPayloadPoolSize: 9",
            {"random_share": 0.5, "body_pool": 9},
        ),
    ],
)
def test_each_workload_key_sets_its_fields(read, text, fields):
    assert read(text).fields == fields


def test_a_rate_of_zero_is_a_search_whose_trials_share_the_time(read):
    text = "producerRate: 0\ntestDurationMinutes: 5\nwarmupDurationMinutes: 0"
    assert read(text) == ({"rate": None, "seconds": 30, "warm_up": 1}, True)
    assert read(text, rate=7) == ({"rate": 7, "seconds": 300, "warm_up": 0}, False)


@pytest.mark.parametrize(("rate", "meant"), [(9_999_999, 9_999_999), (10_000_000, None), (100_000_000, None)])
def test_a_rate_of_ten_million_is_as_fast_as_possible_and_no_search(read, rate, meant):
    assert read(f"producerRate: {rate}\ntestDurationMinutes: 5") == ({"rate": meant, "seconds": 300}, False)


def test_a_payload_is_found_beside_the_folder_of_workloads(read, tmp_path):
    (tmp_path / "body.data").write_bytes(b"0123456789" * 2)
    assert read("payloadFile: body.data").fields == {"payload": b"0123456789" * 2, "message_size": 20}


def test_an_overridden_key_need_not_be_valid(read):
    text = "testDurationMinutes: ${minutes}\npayloadFile: missing.data"
    assert read(text, seconds=3, random_share=1).fields == {"seconds": 3, "random_share": 1}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("producerIncrementRate: 5\nstages: []", "honor: 'producerIncrementRate', 'stages'"),
        ("consumersPerSubscription: 2", "did you mean consumerPerSubscription"),
        ("name: x\ntopics: 0", "line 2 of .* topics must be a whole number from 1"),
        ("topics: 1.5", "topics must be a whole number"),
        ("topics: [1, 2]", "topics must have a single value"),
        ("topics: 1\ntopics: 2", "topics is given twice"),
        ("producerRate: nan", "producerRate must be a number"),
        ("producerRate: 1,000", "producerRate must be a number"),
        ("testDurationMinutes: 0", "testDurationMinutes must be a number"),
        ("keyDistributor: ZIPF", "keyDistributor must be one of"),
        ("useRandomizedPayloads: maybe", "useRandomizedPayloads must be true or false"),
        ("payloadFile: missing.data", "payloadFile names no file.*--random-share"),
        ('payloadFile: "' + "x" * 300 + '\\0"', "payloadFile names no file"),
        ("payloadFile: " + "x" * 300, "payloadFile names no file"),
        ("consumerBacklogSizeGB: 1\nbacklogDrainRatio: 0.9", "backlogDrainRatio must be 1"),
        ("", "is no workload"),
        ("topics:1", "is no workload"),
        ("name: a\n\ttopics: 1", "line 2 .* not valid YAML"),
        ("name: \x1b", "not valid YAML"),
        ("- " * 2_000, "is no workload"),
        ("#" * 70_000, "exceeds 64 KiB"),
    ],
    ids=lambda text: repr(text[:30]),
)
def test_what_cannot_be_honored_is_refused_by_name(read, text, said):
    with pytest.raises(InvalidArgument, match=said):
        read(text)


@pytest.mark.cluster
def test_the_example_runs_with_options_that_override_it(run, tmp_path):
    path = tmp_path / "load.yaml"
    path.write_text(EXAMPLE)
    result = run("bench", "load", "--workload", path, "--rate", 40, "--seconds", 1, "--json")
    assert result.exit_code == 0 or "did not keep up" in result.stderr, result.stderr  # The machine may be busy.
    report = json.loads(result.stdout)
    assert (report["workload"]["queues"], report["workload"]["rate"]) == (2, 40)
    assert report["sent"] + report["unsent"] + report["failed"] == 40
    assert report["received"] + report["unreceived"] >= 2 * report["sent"] > 0
