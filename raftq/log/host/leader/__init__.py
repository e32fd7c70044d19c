"""Work that only a group's leader does: transferring leadership, proposing ticks, recording clock skew."""
