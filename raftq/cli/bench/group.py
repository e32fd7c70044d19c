"""The commands of `raftq bench`."""

from raftq.cli.bench import backup, compare, fair, features, move, standby
from raftq.cli.bench.commands import app

app.command()(features.features)
app.command()(move.move)
app.command()(backup.backup)
app.command()(standby.standby)
app.command()(fair.fair)
app.command()(compare.compare)
