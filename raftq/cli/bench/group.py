"""Registers the subcommands of `raftq bench`."""

from typing import Any

from typer.core import TyperGroup

from raftq.cli.bench import applications, commands, compare, load, neighbours, scenarios
from raftq.cli.framework.declared import App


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
    help="""Benchmark raftq, alone or against other brokers.

    `raftq bench` and `raftq bench CASE...` mean `raftq bench run`.
    """,
)
app.command()(load.load)
app.command()(commands.run)
app.command()(commands.features)
app.command()(scenarios.move)
app.command()(scenarios.backup)
app.command()(scenarios.standby)
app.command()(scenarios.fair)
app.command()(scenarios.ageing)
app.command()(neighbours.neighbours)
app.command()(applications.applications)
app.command()(compare.queues)
app.command()(compare.compare)
