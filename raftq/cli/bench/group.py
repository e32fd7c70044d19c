"""Registers the subcommands of `raftq bench`."""

from typing import Any, Final

from typer.core import TyperGroup

from raftq.cli.bench import applications, commands, compare, load, neighbours, scenarios
from raftq.cli.framework.declared import App

_USERS: Final = "Measure your load and your hardware"
_DEVELOPERS: Final = "Scenarios for developers of raftq"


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

    Only `load` reads RAFTQ_URL. The others start temporary local nodes, unless `run` gets --url.
    `raftq bench` and `raftq bench CASE...` mean `raftq bench run`.
    """,
)
app.command(rich_help_panel=_USERS)(load.load)
app.command(rich_help_panel=_USERS)(commands.run)
app.command(rich_help_panel=_USERS)(compare.compare)
app.command(rich_help_panel=_DEVELOPERS)(commands.features)
app.command(rich_help_panel=_DEVELOPERS)(scenarios.move)
app.command(rich_help_panel=_DEVELOPERS)(scenarios.backup)
app.command(rich_help_panel=_DEVELOPERS)(scenarios.standby)
app.command(rich_help_panel=_DEVELOPERS)(scenarios.fair)
app.command(rich_help_panel=_DEVELOPERS)(scenarios.ageing)
app.command(rich_help_panel=_DEVELOPERS)(neighbours.neighbours)
app.command(rich_help_panel=_DEVELOPERS)(applications.applications)
app.command(rich_help_panel=_DEVELOPERS)(compare.queues)
