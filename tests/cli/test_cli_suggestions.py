"""A command that another one suggests reaches the same cluster, with the same login."""

import pytest
from typer.testing import CliRunner

from raftq.cli.framework.declaration import App
from raftq.cli.framework.shared_options import DEFAULT_SERVERS, DEFAULT_URL, ServerOptions
from raftq.cli.framework.suggestions import step_maps, suggested
from raftq.copies.backup.next_steps import NextStep

app = App()


@app.command()
def advise(servers: ServerOptions = DEFAULT_SERVERS) -> None:
    [step] = step_maps([NextStep("Check.", "raftq cluster check")], servers.url)
    print(step["command"])
    print(suggested(servers, "cluster", "check"))


@pytest.mark.parametrize(
    ("variable", "options"),
    [
        ("raftqs://n1:7400", " --tls-ca 'our ca.pem' --token-file /etc/token"),
        ("raftqs://admin:secret@n1:7400", ""),
        ("raftq://n1:7400", f" --url {DEFAULT_URL}"),
    ],
)
def test_a_suggestion_repeats_the_options_of_the_connection(variable, options):
    result = CliRunner().invoke(app, options, env={"RAFTQ_URL": variable})
    assert result.stdout.splitlines() == [f"raftq cluster check{options}"] * 2
