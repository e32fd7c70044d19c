"""SET_LEAD: the command that records how far a group's log time is ahead of the wall clock."""

from typing import NamedTuple

from raftq.errors import InvalidArgument
from raftq.limits import FORMAT_VERSION
from raftq.machine import Lead
from raftq.queue.commands import layout
from raftq.queue.commands.packing import exactly, packed


class SetLead(NamedTuple):
    """Later publishes convert their absolute times with this lead."""

    lead: Lead


def encode_set_lead(lead: Lead) -> bytes:
    return packed(layout.SET_LEAD_STRUCT, layout.SET_LEAD, FORMAT_VERSION, *lead)


def read_set_lead(header: bytes) -> SetLead:
    """Raises: ProtocolError, InvalidArgument."""
    lead = Lead(*exactly(layout.SET_LEAD_STRUCT, header)[2:])
    if lead.log_time < lead.wall:
        raise InvalidArgument(f"a lead cannot be negative: {lead}")
    return SetLead(lead)
