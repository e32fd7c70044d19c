"""The Grafana dashboard's queries, on a real Prometheus that holds scrapes of a simulated cluster."""

import asyncio
import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from server_prometheus import NEEDS_PROMETHEUS, prometheus_server
from support.server_world import NAMES, ServerCluster

from raftq.base.observability.admin_port import AdminPort
from raftq.embedded.admin_port import SecurityCollector, metrics_page
from raftq.errors import QueueNotFound

pytestmark = NEEDS_PROMETHEUS

DASHBOARD = json.loads((Path(__file__).parents[3] / "deploy/grafana/raftq.json").read_text())
PANELS = {panel["title"]: panel["targets"] for panel in DASHBOARD["panels"]}
VARIABLES = {"$job": "raftq", "$queue": ".*", "$__rate_interval": "2s"}
START = 1_700_000_000
BUSY, ONE_DOWN, TWO_DOWN = START + 3, START + 4, START + 5


def record_scrapes():
    """OpenMetrics text, in which the job `other` is a second cluster that no panel may include."""
    lines = defaultdict(list)

    async def scrape(at):
        for name in NAMES:
            samples = [("up", {}, int(name in world.nodes))]
            if name in world.nodes:
                page = await pages[name]()
                families = text_string_to_metric_families(page.body.decode())
                samples += [sample[:3] for family in families for sample in family.samples]
            current = {
                (metric, *labels.items(), ("instance", name), ("job", job)): value
                for metric, labels, value in samples
                for job in ("raftq", "other")
            }
            for (metric, *labels), value in current.items():
                text = ",".join(f'{key}="{label}"' for key, label in labels)
                lines[metric].append(f"{metric}{{{text}}} {value} {at}\n")

    async def scenario(client):
        await client.create_queue("jobs", partitions=3, visibility_timeout=600)
        await client.create_queue("purged", retain="log")
        await client.send("purged", b"gone")
        await client.purge_queue("purged")
        reader = client.reader("purged", cursor="report")
        await anext(reader)
        await reader.commit()
        for at in range(START, BUSY + 1):
            for key in range(10):
                await client.send("jobs", b"work", key=b"%d" % key)
            for _ in range(4):
                [message] = await client.receive("jobs", max_messages=1, wait=5)
                await message.ack()
            with pytest.raises(QueueNotFound):
                await client.purge_queue("missing")
            await asyncio.sleep(1)
            await scrape(at)

    with ServerCluster() as world:
        pages = {
            name: metrics_page(node, SecurityCollector(node, AdminPort({}), None)) for name, node in world.nodes.items()
        }
        world.carry_out(scenario)
        for name, at in (("n3", ONE_DOWN), ("n2", TWO_DOWN)):
            world.kill(name)
            world.run(3)
            task = world.client_process.spawn(scrape(at))
            world.until(task.done)
            task.result()
    return "".join(line for each in lines.values() for line in each) + "# EOF\n"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    directory = tmp_path_factory.mktemp("prometheus")
    (directory / "scrapes").write_text(record_scrapes())
    (directory / "prometheus.yml").write_text("")
    backfill = ["promtool", "tsdb", "create-blocks-from", "openmetrics", "scrapes", "data"]
    subprocess.run(backfill, cwd=directory, check=True)
    # Imported data has no staleness markers.
    with prometheus_server(directory, "--query.lookback-delta=500ms") as get:
        yield get


def expand(query):
    return re.sub(r"\$\w+", lambda found: VARIABLES[found[0]], query)


def panel(api, title, at=BUSY):
    """The values that a panel shows, by legend."""
    return {
        re.sub(r"{{(\w+)}}", lambda found, row=row: row["metric"][found[1]], target.get("legendFormat", "")): float(
            row["value"][1]
        )
        for target in PANELS[title]
        for row in api("query", {"query": expand(target["expr"]), "time": at})["result"]
    }


def test_every_panel_shows_numbers_of_one_cluster(api):
    for title, targets in PANELS.items():
        values = panel(api, title).values()
        assert values, title
        assert all(value >= 0 for value in values), title
        for target in targets:
            assert not re.search(r'\b(raftq_\w+|process_\w+|up)\b(?!{job="\$job")', target["expr"]), title


def test_the_variables_offer_the_clusters_and_queues(api):
    offered = {}
    for variable in DASHBOARD["templating"]["list"][1:]:
        series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
        offered[variable["name"]] = api(f"label/{label}/values", {"match[]": expand(series)})
    assert offered == {"job": ["other", "raftq"], "queue": ["jobs", "purged"]}


def test_the_queue_panels_show_what_the_client_did(api):
    assert panel(api, "Published")["jobs"] == pytest.approx(10)
    assert panel(api, "Delivered")["jobs/default"] == pytest.approx(4)
    assert panel(api, "Acknowledged")["jobs/default"] == pytest.approx(4)
    assert panel(api, "Unacknowledged messages")["jobs/default"] == 24
    assert panel(api, "Requests")["publish"] == pytest.approx(10)
    assert sum(panel(api, "Request errors").values()) == pytest.approx(1)
    assert panel(api, "Consumers")["jobs/default"] == 1
    assert panel(api, "Discarded messages, total") == {"purged: purged": 1}


@pytest.mark.parametrize(
    ("title", "expected"),
    [
        ("Ready nodes", [3, 2, 0]),
        ("Nodes down or not ready", [0, 1, 3]),
        ("Under-replicated groups", [0, 4, 0]),
        ("Groups without a leader", [0, 0, 4]),
    ],
)
def test_the_top_row_follows_an_outage(api, title, expected):
    assert [panel(api, title, at)[""] for at in (BUSY, ONE_DOWN, TWO_DOWN)] == expected
