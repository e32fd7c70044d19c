"""Reads dead letters (`read`) and forwards them to their target queue (`forwarder`, `rights`).

`passing` and `foreign_runs` pass over the letters that have returned to another subscription.
"""
