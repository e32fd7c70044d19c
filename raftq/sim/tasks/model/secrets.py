"""The model's rule for encryption: no node stores a job's argument, result or error in the clear."""

from typing import Final

from raftq.sim.tasks.model.catalog import PRIVATE_ARGUMENT, PRIVATE_ERROR, PRIVATE_RESULT
from raftq.sim.tasks.model.history import History
from raftq.sim.tasks.model.verdict import Verdict

_SECRETS: Final = (PRIVATE_ARGUMENT, PRIVATE_RESULT, PRIVATE_ERROR)


def secrets_in(stored: bytes) -> set[str]:
    return {secret for secret in _SECRETS if secret.encode() in stored}


def check_secrets(history: History, verdict: Verdict) -> None:
    if history.configuration.is_encrypted:
        verdict.require("secrets are encrypted", not history.stored_secrets, *sorted(history.stored_secrets))
    else:
        # These counts show that the search would find each secret.
        verdict.counters.update(f"found {secret}" for secret in history.stored_secrets)
