"""Prints what the flows still need whose jobs a command has retried, redriven or returned."""

from collections.abc import Sequence
from typing import Final

from raftq.base.text.plurals import counted
from raftq.cli.framework.options import ServerOptions
from raftq.cli.framework.output import print_text
from raftq.cli.framework.suggestions import suggested
from raftq.jobs.calls.flows.advice import FlowAdvice

_FLOWS_SHOWN: Final = 10


def print_flows(flows: Sequence[FlowAdvice], servers: ServerOptions) -> None:
    for each in flows[:_FLOWS_SHOWN]:
        command = suggested(servers, "job retry", each.flow)
        print_text(f"{each}: `{command}`" if each.needs_retry else str(each))
    if others := len(flows[_FLOWS_SHOWN:]):
        print_text(f"{counted(others, 'more flow')} may need a retry; `raftq job list` shows dead ones")


def flow_fields(flows: Sequence[FlowAdvice]) -> dict[str, object]:
    """Return the key `flows` of the JSON output, or nothing if no job was in a flow."""
    rows = [{"id": each.flow, "needs_retry": each.needs_retry, "note": str(each)} for each in flows]
    return {"flows": rows} if rows else {}
