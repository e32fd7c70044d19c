"""Moves a partition from one group to another."""
