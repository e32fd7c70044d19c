"""Rewrites the tables and pictures of the docs from the rows in bench/results.

    python -m bench.publish

A page marks the place of a table with `<!-- results: NAME -->` and `<!-- end of results -->`.
Lines without rows are left out.
"""

import argparse
import json
import re
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median, mode
from typing import Final, NamedTuple

from bench.interfaces.features import BASELINE as PLAIN_SEND
from bench.task_systems.figures import BESIDE_PEERS, OWN_RATIOS, PEERS, TaskFigure
from raftq.bench.application_costs import FIGURE, OURS, summarise_variants
from raftq.bench.cases import BACKLOGS, FAILED_JOBS, FEATURE_BASELINE, FLOODS, JOBS
from raftq.bench.comparison_charts import draw
from raftq.bench.result_rows import TOTALS, CaseSummary, Ratio, Row, paired, summarise

ROOT: Final = Path(__file__).resolve().parents[1]
PAGES: Final = ("README.md", "docs/benchmarks.md")
_MARKED: Final = re.compile(r"(<!-- results: (\S+) -->\n).*?(<!-- end of results -->)", re.DOTALL)
_RABBITMQ: Final = "rabbitmq-new"
_BROKERS: Final = {
    "raftq": "raftq",
    _RABBITMQ: "RabbitMQ {}",
    "nats-synced": "NATS {}, synced",
    "nats-new": "NATS {}",
    "kafka": "Kafka {}",
    "redis": "Redis {}",
    "pysyncobj": "pysyncobj",
}
"""Headings, in the order of the columns."""
_VARIANTS: Final = {OURS: "raftq", "elasticmq": "ElasticMQ {}", "plain": "a plain send and ack", "sqlite": "SQLite {}"}
_RATE: Final = "messages_per_second"
_CPU: Final = "node_cpu_seconds_per_million"
_SINGLES: Final = ("drain-singles", "replay-singles")


class Figure(NamedTuple):
    """One figure of a workload."""

    case: str
    field: str = _RATE
    words: str = ""
    baseline: str | None = None
    """A workload of the same broker that it is divided by."""

    @property
    def label(self) -> str:
        return ", ".join(filter(None, (f"`{self.case}`", self.words)))

    @property
    def is_rate(self) -> bool:
        """More is better for a rate, and less for any other figure."""
        return self.field.endswith("per_second")


_COMPARISON: Final = (
    Figure("publish-100"),
    Figure("native-100", "published_per_second", "published"),
    *map(Figure, ("publish-1k", "publish-16k", "drain", *_SINGLES)),
    Figure("native-100", "read_per_second", "drained"),
    Figure("mixed", "published_per_second", "published"),
    Figure("mixed", "read_per_second", "consumed"),
    *map(Figure, ("callers-64", "publishers-64", "blocking-1", "blocking-10", "blocking-1000")),
    Figure("publishers-1", "p50_ms", "p50 in ms"),
    Figure("latency", _RATE, "rate at half load"),
    Figure("latency", "p50_ms", "p50 in ms"),
    Figure("latency", "p99_ms", "p99 in ms"),
    Figure("failover", "longest_gap_ms", "longest pause in ms"),
    Figure("failover", "lost", "lost messages"),
    Figure("publish-100", _CPU, "node CPU in µs per message"),
    Figure("publishers-64", _CPU, "node CPU in µs per message"),
    *(
        Figure(case, field, f"{whose} CPU in µs per message")
        for case in _SINGLES
        for field, whose in ((_CPU, "node"), ("client_us_per_message", "client"))
    ),
)
_JOBS: Final = (
    *(
        Figure(case, field, words)
        for case in JOBS
        for field, words in (
            ("p50_ms", "p50 in ms"),
            ("p99_ms", "p99 in ms"),
            (_CPU, "node CPU in µs per job"),
            ("entries_per_message", "log entries per job"),
            ("idle_cpu_share", "cores used by idle nodes"),
        )
    ),
    Figure("jobs-100x6", "p99_ms", "p99 relative to `jobs-5`", "jobs-5"),
)
_STRESS: Final = (
    *(
        Figure(case, field, words)
        for case in FAILED_JOBS
        for field, words in (
            ("messages", "messages"),
            ("elections", "elections in all rounds"),
            ("longest_wait_ms", "longest send to the quiet queue in ms"),
            ("bytes_per_failed_message", "bytes of memory per failed message"),
            ("snapshot_bytes_per_failed_message", "bytes of snapshot per failed message"),
        )
    ),
    *(
        Figure(case, field, words)
        for case in FLOODS
        for field, words in (
            ("p99_ms", "p99 of the quiet queue in ms"),
            ("p99_factor", "relative to its p99 alone"),
            ("flood_per_second", "flood in messages/s"),
        )
    ),
    Figure("priorities", _CPU, "node CPU of draining, relative to `fifo`", FEATURE_BASELINE),
)
_HEADLINE: Final = {
    "send 100-byte messages in bulk": Figure("publish-100"),
    "send from 64 callers that share a client": Figure("callers-64"),
    "receive and ack a backlog of single sends": Figure("drain-singles"),
    "receive and ack one at a time (`blocking-1`)": Figure("blocking-1"),
    "median delay of a job to a waiting worker": Figure("jobs-5", "p50_ms"),
    "pause after the leader is killed": Figure("failover", "longest_gap_ms"),
}
"""The README's lines: rates of messages, and times in milliseconds."""
_PICTURES: Final = {"throughput": None, "failover": None, "latency": (*JOBS, "latency")}
"""The workloads in each; None: all that compare several brokers."""


class SavedRun:
    """The rows of one run."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self.rows = rows
        self._found = {(case, each.broker): each for case, all_ in summarise(rows).items() for each in all_}
        self.brokers = [name for name in _BROKERS if any(row["broker"] == name for row in rows)]

    def first_measured(self) -> Row:
        """The first row that says where it was measured."""
        return next(row for row in self.rows if "machine" in row)

    def summary(self, broker: str) -> CaseSummary:
        found = [each for each in self._found.values() if each.broker == broker]
        return max(found, key=lambda each: each.version)

    def heading(self, broker: str) -> str:
        version = self.summary(broker).version
        return _BROKERS[broker].format(".".join(version.split(".")[:2]))

    def value(self, line: Figure, broker: str) -> float | None:
        found = self._found.get((line.case, broker))
        if found is None or not found.values(line.field):
            return None
        if line.baseline:
            base = self.value(Figure(line.baseline, line.field), broker)
            return _ratio(self.value(line._replace(baseline=None), broker), base)
        return found.value(line.field)

    def ratio(self, line: Figure, broker: str) -> Ratio | None:
        """Divide raftq's figure by the broker's. Figures of two workloads have no pairs."""
        if line.baseline or line.field in ("messages", *TOTALS):
            return None
        ours, theirs = (self._found.get((line.case, name)) for name in ("raftq", broker))
        return ours.ratio(theirs, line.field) if ours and theirs and ours is not theirs else None


def _ratio(value: float | None, base: float | None) -> float | None:
    return value / base if value is not None and base else None


def figure(value: float | None) -> str:
    """Three significant digits, or two below 10."""
    if value is None:
        return "–"  # noqa: RUF001
    rounded = float(f"{value:.{3 if abs(value) >= 10 else 2}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def _with_range(ratio: Ratio | None) -> str:
    if ratio is None:
        return figure(None)
    spread = f"{figure(ratio.low)} to {figure(ratio.high)}" if ratio.pairs > 1 else "one pair"
    return f"{figure(ratio.median)}x ({spread})"


def _table(heading: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    if not lines:
        return "The recorded run does not include these workloads.\n"
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (heading, ["---"] * len(heading), *lines))


def _release(row: Row) -> str:
    """The raftq that a row was measured on."""
    commit = row.get("commit")
    return f"raftq {row['raftq']} at commit {commit}" if commit else f"raftq {row['raftq']}"


def _syncs(run: SavedRun) -> list[str]:
    return ["no" if "not synced" in run.summary(name).durability else "yes" for name in run.brokers]


def _figures(run: SavedRun, line: Figure) -> list[str]:
    """Each broker's figure, or none if no broker has one.

    The best is bold, unless all are equal after rounding.
    """
    values = [run.value(line, name) for name in run.brokers]
    known = [value for value in values if value is not None]
    if not known:
        return []
    best = figure(max(known) if line.is_rate else min(known))
    is_contest = any(figure(value) != best for value in known)
    return [f"**{text}**" if is_contest and text == best else text for text in map(figure, values)]


def _headline(run: SavedRun) -> str:
    """One number in each cell."""
    table = [["syncs before acknowledging", "", *_syncs(run)]]
    for label, line in _HEADLINE.items():
        if texts := _figures(run, line):
            table.append([label, "messages/s ↑" if line.is_rate else "ms ↓", *texts])
    figures = _table(["workload", "unit", *map(run.heading, run.brokers)], table)
    return f"{figures}\nMeasured with {_release(run.first_measured())}.\n"


def _comparison(run: SavedRun) -> str:
    """Below each other broker's figure is raftq's ratio to it."""
    table = [["syncs before acknowledging", *_syncs(run)]]
    for line in _COMPARISON:
        if texts := _figures(run, line):
            for column, name in enumerate(run.brokers):
                if ratio := run.ratio(line, name):
                    texts[column] += f"<br>raftq: {_with_range(ratio)}"
            table.append([line.label, *texts])
    return _table(["messages/s unless stated", *map(run.heading, run.brokers)], table)


def _beside_rabbitmq(run: SavedRun, lines: Sequence[Figure]) -> str:
    table = []
    for line in lines:
        ours, theirs = run.value(line, "raftq"), run.value(line, _RABBITMQ)
        if ours is not None:
            ratio = _with_range(run.ratio(line, _RABBITMQ))
            table.append([line.label, figure(ours), figure(theirs), ratio])
    return _table(["workload", "raftq", run.heading(_RABBITMQ), "ratio"], table)


def _relative(run: SavedRun) -> str:
    peers = run.brokers[1:]
    table = [
        [line.label, *(_with_range(run.ratio(line, name)) for name in peers)]
        for line in map(Figure, ("publish-100", "drain", "publishers-64", "publishers-1"))
        if run.value(line, "raftq")
    ]
    return _table(["raftq's rate relative to", *map(run.heading, peers)], table)


def _features(run: SavedRun) -> str:
    def cell(case: str, field: str) -> str:
        if not field.endswith("_seconds"):
            return figure(run.value(Figure(case, field), "raftq"))
        if case == FEATURE_BASELINE:
            return f"{figure(run.value(Figure(case, field), 'raftq'))} s"
        return f"{figure(run.value(Figure(case, field, baseline=FEATURE_BASELINE), 'raftq'))}x"

    columns = {
        "messages": "messages",
        _RATE: "drained/s",
        "drain_cpu_seconds": "drain CPU",
        "node_cpu_seconds": "total CPU",
        "node_rss_megabytes_max": "RSS in MB",
        "restart_seconds": "restart",
        "elections": "elections",
    }
    cases = [case for case in BACKLOGS if run.value(Figure(case), "raftq")]
    table = [[f"`{case}`", *(cell(case, field) for field in columns)] for case in cases]
    return _table(["case", *columns.values()], table)


def _about(run: SavedRun) -> str:
    """Where the run was made, and what a reader must know about it."""
    first = run.first_measured()
    rounds = Counter(row["case"] for row in run.rows if row["broker"] == "raftq")
    usual = mode(rounds.values())
    software = f"{_release(first)} and Python {first['python']}"
    notes = [f"Medians of {usual} rounds, with {software} on {first['machine']}."]
    for count in sorted(set(rounds.values()) - {usual}, reverse=True):
        names = ", ".join(f"`{case}`" for case in rounds if rounds[case] == count)
        notes.append(f"{count} round{'s' * (count > 1)}: {names}.")
    limits = (
        ("client_share", 0.85, "The client used most of a core, and may be the limit"),
        ("worker_share", 0.85, "The workers used most of a core, and may be the limit"),
        ("jit_share", 0.25, "The JIT still used a quarter of a core, so expect more in time"),
        ("others_cpu_share", 0.25, "The waiting brokers used a quarter of a core"),
        ("lost", 1, "Messages were lost"),
        ("duplicates", 1, "Messages were delivered twice"),
    )
    cases = dict.fromkeys(row["case"] for row in run.rows)
    for field, limit, words in limits:
        found = []
        for broker in run.brokers:
            over = [f"`{c}`" for c in cases if (run.value(Figure(c, field), broker) or 0) >= limit]
            found += [f"{run.heading(broker)} in {', '.join(over)}"] * bool(over)
        notes += [f"{words}: {'; '.join(found)}."] * bool(found)
    return "".join(f"- {note}\n" for note in notes)


def _many_queues(rows: Sequence[Row]) -> str:
    columns = {
        "creates_per_second": "creates/s",
        "node_cpu_ms_per_create": "CPU ms per create",
        "bytes_per_queue": "bytes per queue",
        "idle_cpu_share": "idle cores",
        "lookup_ms": "look-up ms",
        "alone_p99_ms": "p99 ms alone",
        "creating_p99_ms": "p99 ms during creates",
        "elections": "elections",
        "restart_seconds": "restart s",
        "restart_cpu_seconds": "restart CPU s",
    }
    table = [
        [
            _BROKERS[row["broker"]].format(row["version"].rpartition(".")[0]) + " with users" * row["users"],
            f"{row['queues']:,}" + f" of {row['count']:,}" * (row["queues"] < row["count"]),
            *(figure(row[field]) for field in columns),
        ]
        for row in rows
        if row["case"] == "queues"
    ]
    return _table(["broker", "queues", *columns.values()], table)


def _applications(rows: Sequence[Row]) -> str:
    fields = (FIGURE, "server_us_per_message", _RATE)
    table = [
        [
            f"`{summary.case}`",
            _VARIANTS[summary.variant].format(summary.rounds.version.rpartition(".")[0]),
            *(figure(summary.rounds.value(field)) for field in fields),
            _with_range(summary.ratio),
        ]
        for summary in summarise_variants(rows)
    ]
    heading = ["workload", "with", "CPU in µs per message", "of that in servers", "messages/s"]
    return _table([*heading, "ratio of CPU"], table)


def _beside_task_peers(rows: Sequence[Row], shown: TaskFigure, names: Sequence[str]) -> list[str]:
    """The medians of raftq and these peers, and raftq's ratio to the peer with the better one."""
    ours, *peers = by_system = [shown.by_round(rows, system) for system in ("raftq", *names)]
    better = max if shown.field == "per_second" else min
    peer = better(peers, key=lambda rounds: median(rounds.values()))
    medians = [figure(median(rounds.values())) for rounds in by_system]
    return [*medians, _with_range(paired(ours, peer))]


def _task_peers_table(rows: Sequence[Row], heading: str, peers: Sequence[str]) -> str:
    compared = [
        [label, *_beside_task_peers(rows, shown, peers)]
        for label, shown in BESIDE_PEERS.items()
        if shown.by_round(rows)
    ]
    return _table([heading, "raftq", *peers, "raftq divided by the better peer"], compared)


def task_tables(rows: Sequence[Row]) -> str:
    """The tables of a run of `bench.jobs_worker`."""
    if not rows:
        return _table([], [])
    measured = {row["system"] for row in rows}
    parts = [_task_peers_table(rows, heading, peers) for heading, peers in PEERS.items() if measured.issuperset(peers)]
    ratios = [
        [label, _with_range(paired(value.by_round(rows), base.by_round(rows)))]
        for label, (value, base) in OWN_RATIOS.items()
    ]
    last = rows[-1]
    versions = [_release(last)] if "raftq" in last else []
    versions += [f"Python {last['python']}", *last["libraries"], *last.get("servers", ())]
    parts += [
        _table(["raftq alone", "ratio"], ratios),
        f"Medians of {last['round'] + 1} rounds on {last['machine']} ({', '.join(versions)}).\n",
    ]
    return "\n".join(parts)


def _read_rows(name: str) -> list[Row]:
    lines = (ROOT / "bench" / "results" / f"{name}.jsonl").read_text("utf-8").splitlines()
    return [json.loads(line) for line in lines]


def read_run(name: str) -> SavedRun:
    """One file of bench/results."""
    return SavedRun(_read_rows(name))


def interface_table(rows: Sequence[Row]) -> str:
    """A line for each feature, with its small and its large input in each cell. The plain send has its CPU time."""
    cells: dict[str, dict[str, list[str]]] = {}
    for row in sorted(rows, key=lambda row: row["messages"]):
        value = row["cpu_ms"] if row["feature"] == PLAIN_SEND else row["ratio"]
        cells.setdefault(row["feature"], {}).setdefault(row["interface"], []).append(figure(value))
    interfaces = list(dict.fromkeys(row["interface"] for row in rows))
    lines = []
    for feature, by_interface in cells.items():
        label = f"{feature}, in ms" if feature == PLAIN_SEND else feature
        lines.append([label, *(" / ".join(by_interface.get(each, [figure(None)])) for each in interfaces)])
    return _table(["feature", *interfaces], lines)


def rewritten(text: str, run: SavedRun, redis: SavedRun) -> str:
    """A page with its marked tables replaced."""
    tables: dict[str, Callable[[], str]] = {
        "headline": lambda: _headline(run),
        "comparison": lambda: _comparison(run),
        "about": lambda: _about(run),
        "jobs": lambda: _beside_rabbitmq(run, _JOBS),
        "stress": lambda: _beside_rabbitmq(run, _STRESS),
        "features": lambda: _features(run),
        "redis": lambda: _relative(redis),
        "tasks": lambda: task_tables(_read_rows("tasks")),
        "queues": lambda: _many_queues(_read_rows("queues")),
        "applications": lambda: _applications(_read_rows("applications")),
        "interfaces": lambda: interface_table(_read_rows("interfaces")),
    }
    return _MARKED.sub(lambda found: f"{found[1]}\n{tables[found[2]]()}\n{found[3]}", text)


def _draw(rows: Sequence[Row]) -> None:
    measured = [row for row in rows if "not_measured" not in row]
    compared = [case for case, brokers in summarise(measured).items() if len(brokers) > 1]
    for name, cases in _PICTURES.items():
        with tempfile.TemporaryDirectory() as directory:
            draw([row for row in measured if row["case"] in (cases or compared)], Path(directory))
            if (picture := Path(directory, f"{name}.png")).exists():
                (ROOT / "docs" / "images" / f"compare-{name}.png").write_bytes(picture.read_bytes())
            else:
                print(f"compare-{name}.png is out of date: the run has no rows for it")


def main() -> None:
    argparse.ArgumentParser(description=__doc__.split("\n", 1)[0]).parse_args()
    run, redis = read_run("compare"), read_run("compare-redis")
    for page in PAGES:
        path = ROOT / page
        path.write_text(rewritten(path.read_text("utf-8"), run, redis), "utf-8")
    _draw(run.rows)


if __name__ == "__main__":
    main()
