"""Tracks a leader's proposals and linearizable reads, from their arrival to their response."""
