"""The openings of the guides on audits, analyses and replays work as written.

They run in this process, on the shared Spark session, against a node that has handled two orders.
Only addresses, paths and dates are replaced.
"""

import json
import re
import runpy
import shlex
from contextlib import chdir, nullcontext
from datetime import UTC, datetime
from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftq.cli.main import app
from raftq.embedded import Node

GUIDE = Path(__file__).resolve().parents[2] / "docs" / "audit"

pytestmark = pytest.mark.cluster


def opening(page, section="", block=0):
    text = (GUIDE / f"{page}.md").read_text("utf-8")
    text = text[text.index(f"# {section}") :]
    return re.findall(r"```\w+\n(.*?)```", text, re.DOTALL)[block]


def run(command, url):
    result = CliRunner().invoke(app, shlex.split(command, comments=True), env={"RAFTQ_URL": url})
    assert result.exit_code == 0, f"{command}\n{result.output}{result.exception!r}"
    return result.stdout


class Shop:
    """A node with its ledger and log archive, all in the working directory."""

    def __init__(self, url, since, until):
        self._url = url
        self._replacements = {
            r"raftq://(broker|10\.0\.0\.1|127\.0\.0\.1):7400": url,
            "(s3:/)?/archives/": "archives/",
            "2030-12-23": since.isoformat(),
            "2030-12-24": until.isoformat(),
        }

    def follow(self, page, line=0, *, section="", block=0, staging="", flags=""):
        """The output of one command of the page's opening, or of a section's."""
        command = re.findall(r"^(?:\$ )?raftq ([^#\n]+)", opening(page, section, block), re.MULTILINE)[line]
        for pattern, replacement in self._replacements.items():
            command = re.sub(pattern, replacement, command)
        command = command.replace("raftq://staging:7400", staging)
        return run(f"{command} {flags}", self._url)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    since = datetime.now(UTC)
    with chdir(directory), Node("n1", data=directory / "raftq-data" / "n1") as node:
        with node.client(ledger="ledger.jsonl") as client:
            client.create_queue("orders", retain="log", delivery_limit=1)
            client.send_many("orders", [b"good", b"bad"], keys=b"table-7")
            good, bad = client.receive("orders", max_messages=2, wait=30)
            good.ack()
            bad.nack(reason="bang")
            until = datetime.now(UTC)
        run("archive archives/raftq", node.url)
        yield Shop(node.url, since, until)


@pytest.fixture
def shared_spark(spark, monkeypatch):
    for name in ("analysis.analyze._own_session", "run.session", "task_runner.session", "session.session"):
        monkeypatch.setattr(f"raftq.spark.{name}", lambda *_, **__: nullcontext(spark))
    monkeypatch.setattr(spark.sparkContext, "setLogLevel", lambda _: None)


@pytest.fixture
def staging(tmp_path):
    with Node(data=tmp_path) as node:
        yield node


@pytest.mark.parametrize("line", range(2))
def test_audit(shop, line):
    assert "passed" in shop.follow("audit", line).lower()


@pytest.mark.usefixtures("shared_spark")
def test_audit_on_spark(shop):
    assert "(engine: spark)" in shop.follow("audit", section="Audit three nodes on Spark", block=1)


def test_history(shop):
    assert "became a dead letter, delivery_limit, bang" in shop.follow("audit", section="See a message's history")


@pytest.mark.usefixtures("shared_spark")
@pytest.mark.parametrize(
    ("section", "line"),
    [
        ("", 0),
        ("Report on a month", 0),
        pytest.param("", 1, marks=pytest.mark.soak),
        pytest.param("", 2, marks=pytest.mark.soak),
        pytest.param("Report on a month", 1, marks=pytest.mark.soak),
    ],
)
def test_analyze(shop, section, line):
    [queue] = json.loads(shop.follow("analyze", line, section=section, flags="--json"))["queues"]
    assert (queue["name"], queue["messages"], queue["dead"]) == ("orders", 2, 1)


@pytest.mark.usefixtures("shared_spark", "shop")
def test_query_logs(tmp_path, capsys):
    # The shared JVM has another working directory.
    code = opening("spark", "Query the logs").replace("raftq-data", str(Path("raftq-data").resolve()))
    program = tmp_path / "query.py"
    program.write_text(code)
    runpy.run_path(str(program))
    assert "|orders|bang|1|" in capsys.readouterr().out.replace(" ", "")


@pytest.mark.usefixtures("shared_spark")
def test_audit_of_an_export(shop):
    _, of_cluster, of_archive = (shop.follow("audit", line, section="Audit an export") for line in range(3))
    assert "passed: 2 of 2 rows matched, 2 of 2 confirmed by the ledger" in of_cluster
    assert "passed: 2 of 2 rows matched" in of_archive


@pytest.mark.usefixtures("shared_spark")
def test_export_and_replay(shop, staging):
    shop.follow("spark", section="Export to Parquet")
    shop.follow("spark", section="Replay traffic", staging=staging.url)
    with staging.client() as client:
        assert [each.body for each in client.reader("orders", follow=False)] == [b"good", b"bad"]


@pytest.mark.usefixtures("shared_spark")
@pytest.mark.parametrize("line", [0, *(pytest.param(line, marks=pytest.mark.soak) for line in (1, 2, 3))])
def test_replay_consumers(shop, staging, line):
    output = shop.follow("analyze", line, section="Try other numbers", staging=staging.url, flags="--json")
    [subscription] = json.loads(output)["subscriptions"]
    assert (subscription["replayed"]["attempts"], subscription["replayed"]["dead"]) == (2, 1)
