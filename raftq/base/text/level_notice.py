"""Words the notice that commands and pages show when a request raises a Raft group's feature level.

A feature level versions the entries in a group's log. Once it is raised, older tools cannot read that log.
"""

from collections.abc import Iterable

from raftq.base.levels import Rule


def level_notice(rule: Rule, groups: Iterable[int], *, dry_run: bool = False) -> str:
    """Say that a request has raised the logs of these groups for `rule`, or that it would."""
    numbers = sorted(set(groups))
    named = f"{'group' if len(numbers) == 1 else 'groups'} {', '.join(map(str, numbers))}"
    return (
        f"this {'would raise' if dry_run else 'raised'} {named} to feature level {rule.level}, "
        "which cannot be undone; `raftq archive`, `audit`, `analyze` and `queue history` of "
        "earlier releases cannot read such a log, so upgrade them"
    )
