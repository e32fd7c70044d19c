"""SET_LEAD: the command that records how far a group's clock, its log time, is ahead of the wall clock.

Log time never goes back, so it stays ahead after a node's clock was too fast. Publishes then need that lead to
convert wall-clock times such as `deliver_at`.
"""

from typing import NamedTuple

from raftq.base.limits import FORMAT_VERSION
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.packing import exactly, packed
from raftq.errors import InvalidArgument
from raftq.log.machine import ClockLead


class SetLead(NamedTuple):
    """Later publishes convert their absolute times with this lead."""

    lead: ClockLead


def encode_set_lead(lead: ClockLead) -> bytes:
    return packed(layout.SET_LEAD_STRUCT, layout.SET_LEAD, FORMAT_VERSION, *lead)


def read_set_lead(header: bytes) -> SetLead:
    """Decode a SET_LEAD. Raises: ProtocolError, InvalidArgument."""
    lead = ClockLead(*exactly(layout.SET_LEAD_STRUCT, header)[2:])
    if lead.log_time < lead.wall:
        raise InvalidArgument(f"a lead cannot be negative: {lead}")
    return SetLead(lead)
