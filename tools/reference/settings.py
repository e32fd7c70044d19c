"""The table of node settings, from the options of `raftq node` and the keys of its file."""

from raftq.cli.servers.node_settings import NodeSettings
from reference.commands import commands, described, parameters, spelling
from reference.page import table, with_generated


def render(current: str) -> str:
    """The page."""
    keys = set(NodeSettings.__struct_fields__)
    rows = []
    for option in parameters(dict(commands())["raftq node"]):
        if option.envvar:
            text, default = described(option)
            key = f"`{option.name}`" if option.name in keys else ""
            keys.discard(option.name)
            rows.append((f"`{spelling(option)}`", f"`{option.envvar}`", key, default, text))
    assert keys == {"labels"}, f"describe the keys that have no option: {keys}"
    rows.append(("", "", "`[labels]`", "", "Names and values that describe the node."))
    headings = ("option", "variable", "key in the file", "default", "meaning")
    return with_generated(current, [table(headings, rows)])
