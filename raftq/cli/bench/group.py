"""Registers the subcommands of `raftq bench`."""

from typing import Any, Final

from typer.core import TyperGroup

from raftq.cli.bench import applications, commands, compare, load, neighbours, scenarios
from raftq.cli.framework.declared import App

_FOR_DEVELOPERS: Final = (
    commands.features,
    scenarios.move,
    scenarios.backup,
    scenarios.standby,
    scenarios.fair,
    scenarios.ageing,
    neighbours.neighbours,
    applications.applications,
    compare.queues,
)
"""The help only names these."""


class _RunUnlessNamed(TyperGroup):
    """A command group whose default is `run`, so that `raftq bench drain` means `raftq bench run drain`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if args[:1] == ["neighbors"]:
            args = ["neighbours", *args[1:]]
        if not args or (args[0] not in self.commands and args[0] != "--help"):
            args = ["run", *args]
        return super().parse_args(ctx, args)


app = App(
    cls=_RunUnlessNamed,
    rich_markup_mode="markdown",
    epilog=f"For developers of raftq: {', '.join(each.__name__ for each in _FOR_DEVELOPERS)}. Each has --help.",
    help="""Benchmark raftq, alone or against other brokers.

    Only `load` reads RAFTQ_URL. The others start temporary local nodes, unless `run` gets --url.
    `raftq bench` and `raftq bench CASE...` mean `raftq bench run`.
    """,
)
app.command()(load.load)
app.command()(commands.run)
app.command()(compare.compare)
for scenario in _FOR_DEVELOPERS:
    app.command(hidden=True)(scenario)
