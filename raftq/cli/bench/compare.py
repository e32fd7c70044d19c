"""`raftq bench compare`: raftq beside other brokers, on the same work, on this machine, in one run.

Rule: a figure never stands without what its acknowledgement is worth, nor without how busy the client
was: one that needs a whole processor measures itself.
"""

import json
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.bench.brokers.ours import Raftq
from raftq.bench.brokers.peer import Peer
from raftq.bench.brokers.registry import PEERS, provide
from raftq.bench.cases import CASES
from raftq.bench.extra import library
from raftq.bench.plots import draw
from raftq.bench.rounds import Rounds
from raftq.cli.bench.commands import Messages, cleaning_up, progress_bar
from raftq.cli.bench.compare_table import print_comparison
from raftq.cli.framework.options import DIRECTORY, DURATION, FILE, canonical
from raftq.cli.framework.output import note_json, print_json, print_note
from raftq.env import loop

_OUTPUT: Final = Path("-")


def _note_output(context: typer.Context, rows_path: Path | None) -> Path | None:
    """Errors are JSON where the rows go to standard output."""
    note_json(context, rows_path == _OUTPUT)
    return rows_path


RowsPath = Annotated[
    Path | None,
    typer.Option(
        "--json",
        **FILE,
        callback=_note_output,
        help="Write one JSON line per workload, broker and round; - for standard output.",
    ),
]
PeerMessages = Annotated[
    int, typer.Option(min=1, help="The largest such backlog for the other brokers.")
]


def compare(
    peers: Annotated[
        str, typer.Option(help=f"Other brokers, comma-separated: {', '.join(PEERS)}.")
    ] = "rabbitmq,nats",
    workloads: Annotated[str, typer.Option(help="Workloads to run, comma-separated.")] = ",".join(
        CASES
    ),
    rounds: Annotated[
        int, typer.Option(help="Number of rounds; each runs every workload on every broker.")
    ] = 3,
    seconds: Annotated[float, typer.Option(**DURATION, help="How long each workload runs.")] = 5.0,
    messages: Messages = None,
    peer_messages: PeerMessages = 100_000,
    rows_path: RowsPath = None,
    plots: Annotated[
        Path | None, typer.Option(**DIRECTORY, help="Write plots to this directory.")
    ] = None,
    audit: Annotated[
        bool, typer.Option(help="After each round, check every entry that raftq's nodes have kept.")
    ] = True,
    install: Annotated[
        bool, typer.Option(help="Install missing brokers. Debian packages need root.")
    ] = False,
) -> None:
    """Benchmark raftq against other brokers, with the same workloads on this machine.

    Each broker runs three nodes and replicates every message to all three. Their durability
    guarantees differ and are shown with each result; docs/benchmarks.md lists other differences.
    Use an idle machine.

    ```
    raftq bench compare
    raftq bench compare --peers nats --workloads publish-100,drain --rounds 5 --json rows.jsonl
    raftq bench compare --peers rabbitmq-new --workloads jobs-5,jobs-500,failed-retry --plots out
    ```
    """
    chosen = [PEERS[name] for name in _names(peers, tuple(PEERS), "--peers")]
    wanted = _names(workloads, tuple(CASES), "--workloads")
    cases = [name for name in CASES if name in wanted]
    if not 0.2 <= seconds <= 3_600 or not 1 <= rounds <= 1_000:
        raise typer.BadParameter("--seconds must be 0.2 to 3600, and --rounds 1 to 1000")
    provide(chosen, install=install, announce=print_note)
    _check_output(chosen, plots)
    brokers = [Raftq(), *(peer() for peer in chosen)]
    measured: list[dict[str, Any]] = []
    to_output = rows_path == _OUTPUT
    if rows_path is not None and not to_output:
        rows_path.touch()
    with cleaning_up(), progress_bar() as progress:
        task = progress.add_task("", total=rounds * len(brokers) * len(cases))

        def begin(text: str) -> None:
            progress.update(task, description=text)

        def note(row: dict[str, Any]) -> None:
            measured.append(row)
            progress.advance(task)
            if to_output:
                print_json(row)
            elif rows_path is not None:
                with rows_path.open("a", encoding="utf-8") as file:
                    file.write(json.dumps(row) + "\n")

        comparison = Rounds(
            cases,
            seconds,
            begin,
            note,
            is_audited=audit,
            messages=messages,
            peer_messages=peer_messages,
        )
        loop.run(comparison.run(brokers, rounds))
    if not to_output:
        print_comparison(measured)
    if plots is not None:
        for path in draw(measured, plots):
            print_note(f"wrote {path}")


def _check_output(chosen: list[type[Peer]], plots: Path | None) -> None:
    """Fail now, not after minutes, if a library or the directory for plots is missing."""
    for module in ("hdrh.histogram", *(name for peer in chosen for name in peer.libraries)):
        library(module)
    if plots is not None:
        library("matplotlib.figure")
        plots.mkdir(parents=True, exist_ok=True)


def _names(text: str, known: tuple[str, ...], option: str) -> list[str]:
    names = list(dict.fromkeys(canonical(name.strip(), known) for name in text.split(",")))
    for name in names:
        if name not in known:
            raise typer.BadParameter(
                f"{option}: unknown value {name!r}; choose from {', '.join(known)}"
            )
    return names
