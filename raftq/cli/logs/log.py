"""`raftq log`: inspect and verify the log files of replicas, offline.

Compaction can replace the bodies of finished messages with their digests. The output counts such entries as
"not whole". A "patch" is a file of entries that were fetched from a peer to replace damaged ones.
"Kept files" have the messages that are still needed after the log has been truncated past them.

Rules
1. Nothing is locked or written, so a running node's directory can be read. Its log is then still growing, so
   an incomplete entry after the commit index that is recorded on disk is not corruption.
2. Corruption is reported, never raised, and the rest of the log is still verified.
"""

from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftq.base.ids import METADATA_GROUP
from raftq.base.text.quantities import counted
from raftq.cli.framework.declaration import App
from raftq.cli.framework.output import print_error, print_json, print_text
from raftq.cli.framework.shared_options import JsonOption, given_directory
from raftq.cli.framework.tables import print_table
from raftq.cli.logs.audit import INCOMPLETE, AllowPartialOption
from raftq.log.raft.entry import is_whole, replaced
from raftq.log.storage.entry_index import PATCH
from raftq.log.storage.file_access import find_replicas
from raftq.log.storage.offline_reader import FoundEntry, LiveRange, Replica
from raftq.log.storage.salvage import recovered_in
from raftq.past.partition_routes import ACTIONS, steps_in
from raftq.past.verify import Directory, Verification, entries_of, read_directory
from raftq.past.verify import verify as verify_paths

app = App(help="Inspect and verify log files offline, without changing them.")

_KINDS: Final = {0: "noop", 1: "commands", 2: "membership"}

PathsArgument = Annotated[
    list[Path],
    typer.Argument(
        metavar="PATH...",
        parser=given_directory,
        help="Replica directories (group-N), data directories, or their parent.",
    ),
]


@app.command()
def inspect(
    paths: PathsArgument,
    entries: Annotated[bool, typer.Option("--entries", help="Show each entry, not only a summary.")] = False,
    start: Annotated[int, typer.Option("--from", min=0, help="First index to show.")] = 0,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Maximum number of entries per replica; 0 shows all.")
    ] = 0,
    as_json: JsonOption = False,
) -> None:
    """Show the contents of replicas. With --json, one line per replica or entry.

    ```
    raftq log inspect raftq-data/n1
    raftq log inspect raftq-data/n1/group-1 --entries --from 1000 --limit 20
    ```
    """
    directories = [read_directory(path) for path in find_replicas(paths)]
    if entries:
        for directory in directories:
            _show_entries(directory, start, limit, as_json=as_json)
        return
    if as_json:
        for directory in directories:
            print_json(replica_map(directory))
        return
    print_table(
        (
            "replica",
            "condition",
            "term",
            "entries",
            "commit mark",
            "segments",
            "packed",
            "patches",
            "not whole",
            "snapshots",
            "problems",
        ),
        [
            (
                directory.path,
                directory.replica.condition.name.lower(),
                directory.replica.term,
                f"{directory.replica.first_index}..{directory.replica.last_index}",
                directory.replica.commit_index,
                len(directory.replica.segments),
                len(directory.replica.packed),  # Deleted segments, now read from patches.
                len(patches_of(directory.replica)),
                _not_whole(directory.replica),
                len(directory.replica.snapshots),
                len(directory.replica.problems),
            )
            for directory in directories
        ],
    )
    for directory in directories:
        for sentence in _truncation_notes(directory):
            print_text(f"{directory.path}: {sentence}")
    for directory in directories:
        for problem in directory.replica.problems:
            print_text(f"{directory.path}: {problem}")
        for reason in directory.replica.repaired:
            print_text(f"{directory.path}: {reason} (nothing is missing: it is repaired)")


def patches_of(replica: Replica) -> list[LiveRange]:
    """Return the ranges of the replica's log that are read from patch files."""
    # Patch files are numbered from `PATCH` on.
    return [live for live in replica.ranges if live.segment >= PATCH]


def _not_whole(replica: Replica) -> int:
    """Count the entries in which compaction has replaced message bodies with digests."""
    return sum(live.not_whole for live in replica.ranges)


def _truncation_notes(directory: Directory) -> list[str]:
    """Describe the history that a replica has truncated or compacted, which is not data loss."""
    found, replica = [], directory.replica
    base = replica.base  # The last entry before the stored log.
    if base.index:
        how = "were truncated" if replica.released else "are in the snapshot that the log began with"
        found.append(f"history begins at entry {replica.first_index}: entries up to {base.index} {how}")
    if count := directory.kept.messages:
        found.append(f"{count} older messages are in kept files")
    if count := _not_whole(replica):
        found.append(
            f"{counted(count, 'entry', 'entries')} up to {replica.not_whole_through} {'is' if count == 1 else 'are'} "
            "compacted: bodies of "
            "settled messages were replaced by their digests"
        )
    return found


def _truncation_map(replica: Replica) -> dict[str, Any]:
    """The JSON fields on truncated and compacted history."""
    return {
        "base_index": replica.base.index,
        "base_chain": replica.base.chain,  # A chain is the hash of the log up to an entry.
        "base_log_time": replica.base.log_time,
        "released": replica.released,  # The last entry that compaction has deleted.
        "not_whole": _not_whole(replica),
        "not_whole_through": replica.not_whole_through,
    }


def replica_map(directory: Directory) -> dict[str, Any]:
    """A replica's JSON fields."""
    replica = directory.replica
    return {
        "path": str(directory.path),
        "group": directory.group,
        "incarnation": f"{replica.incarnation:016x}",
        "condition": replica.condition.name.lower(),
        "tail_cut": replica.tail_cut,  # Whether the log ends in a torn write.
        "term": replica.term,
        "first_index": replica.first_index,
        "last_index": replica.last_index,
        "last_chain": replica.last_chain,
        "commit_index": replica.commit_index,
        "commit_chain": replica.commit_chain,
        **_truncation_map(replica),
        "kept_messages": directory.kept.messages,
        "segments": list(replica.segments),
        "packed": [packed._asdict() for packed in replica.packed],
        "patches": [
            {
                "name": live.name,
                "first_index": live.first_index,
                "last_index": live.last_index,
                "not_whole": live.not_whole,
            }
            for live in patches_of(replica)
        ],
        "snapshots": [{"index": snapshot.index, "problem": snapshot.problem} for snapshot in replica.snapshots],
        "problems": list(replica.problems),
        "repaired": list(replica.repaired),
    }


def _moves_in(directory: Directory, found: FoundEntry) -> list[dict[str, Any]]:
    """The steps of partition moves in an entry."""
    if directory.group.partition(".")[0] == str(METADATA_GROUP) or not found.proved:
        return []
    return [
        {"move": step.move, "action": ACTIONS[step.action], "queue": step.queue, "partition": step.partition}
        for step, _, _ in steps_in(found.entry)
    ]


def _show_entries(directory: Directory, start: int, limit: int, *, as_json: bool) -> None:
    shown = 0
    for found in entries_of(directory):
        entry = found.entry
        if entry.index < start:
            continue
        fields = {
            "replica": str(directory.path),
            "index": entry.index,
            "term": entry.term,
            "kind": _KINDS.get(entry.kind, str(entry.kind)),
            "log_time": entry.log_time,
            "bytes": entry.size,
            "chain": entry.chain,
            "bodies_released": sum(replaced(entry)),
            "proved": found.proved,  # Whether its hash follows from its predecessor's.
            "marked": entry.index <= directory.replica.commit_index,
            "segment": found.segment,
            "position": found.position,
        }
        recovered = recovered_in(entry)  # Set for the entry of a forced recovery.
        moves = _moves_in(directory, found)
        if moves:
            fields["moves"] = moves
        if as_json:
            print_json({**fields, "recovered": recovered} if recovered else fields)
        else:
            is_patch = found.segment >= PATCH
            location = "a patch" if is_patch else f"segment {found.segment}"
            remark = "" if is_whole(entry) else f"  {fields['bodies_released']} bodies removed"
            remark += "" if found.proved else "  NOT PROVED"
            for step in moves:
                remark += "  move {move} of queue {queue}, partition {partition}: {action}".format_map(step)
            if recovered:
                remark += (
                    f"  RECOVERED on {recovered['node']}: replica {recovered['was']} "
                    f"continues alone as {recovered['replica']}, without the majority of "
                    f"{recovered['former']}"
                )
                if "dropped_through" in recovered:
                    remark += f"; the entries after a gap, up to {recovered['dropped_through']}, were dropped"
            print_text(
                f"{entry.index:>10}  term {entry.term}  {fields['kind']:<10} {entry.size:>9} B  "
                f"{entry.chain.hex()[:16]}  {location} at {found.position}{remark}"
            )
        shown += 1
        if shown == limit:
            return


@app.command()
def verify(paths: PathsArgument, as_json: JsonOption = False, allow_partial: AllowPartialOption = False) -> None:
    """Verify every entry and snapshot, compare replicas, and check that none is missing.

    A replica directory checks that replica, and one data directory checks that node. Several data
    directories, or their parent, must hold the whole cluster. Exits with status 1 when anything
    is corrupt (`failed`) or missing (`incomplete`).

    ```
    raftq log verify raftq-data
    raftq log verify raftq-data/n1 raftq-data/n2 --allow-partial
    raftq log verify raftq-data/n1/group-1 raftq-data/n2/group-1 --json
    ```
    """
    result = verify_paths(paths)
    verdict = result.verdict(allow_partial=allow_partial)
    _show_verification(result, verdict, as_json=as_json)
    if verdict == "incomplete":
        print_error("Incomplete", INCOMPLETE)
    elif result.coverage.conflicts:
        print_error("ClusterMismatch", result.coverage.conflicts[0])
    elif verdict == "failed":
        print_error("Corrupted", "the logs failed verification; the problems are listed above")
    if verdict != "passed":
        raise typer.Exit(1)


def _show_verification(result: Verification, verdict: str, *, as_json: bool) -> None:
    checked, differences, coverage = result
    is_sound = verdict == "passed"
    if as_json:
        rows = [
            {
                "path": str(each.directory.path),
                "group": each.directory.group,
                "entries": each.entries,
                "bytes": each.size,
                "commit_index": each.directory.replica.commit_index,
                "commit_chain": each.directory.replica.commit_chain,
                **_truncation_map(each.directory.replica),
                "kept_messages": each.directory.kept.messages,
                "problems": each.problems,
                "repaired": list(each.directory.replica.repaired),
            }
            for each in checked
        ]
        print_json(
            {"sound": is_sound, "replicas": rows, "differences": differences, "verdict": verdict, **coverage.to_map()}
        )
    else:
        print_table(
            ("replica", "entries", "bytes", "commit mark", "problems"),
            [
                (each.directory.path, each.entries, each.size, each.directory.replica.commit_index, len(each.problems))
                for each in checked
            ],
        )
        for each in checked:
            for problem in each.problems:
                print_text(f"{each.directory.path}: {problem}")
            for reason in each.directory.replica.repaired:
                print_text(f"{each.directory.path}: {reason} (repaired)")
            for sentence in _truncation_notes(each.directory):
                print_text(f"{each.directory.path}: {sentence}")
        for line in (*differences, *coverage.lines()):
            print_text(line)
        if is_sound:
            extent = " (partial)" if coverage.missing else ""
            print_text(f"sound{extent}: every chain verifies, and equal indexes have equal chains")
        else:
            print_text(f"{verdict}: {counted(len(checked), 'replica was', 'replicas were')} checked")
