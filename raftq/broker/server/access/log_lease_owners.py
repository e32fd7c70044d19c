"""Ends the log leases of users who were deleted or have lost `audit`, and records that in the audit trail.

A log lease keeps a node's logs from being compacted while an audit or an archiver reads them. It belongs to a
user's id, which is never reused, so a new user of the same name inherits none. One that was taken while the
cluster had no users has no owner. Nobody can renew it once the cluster is secured, but it lasts until it
expires, which gives an archiver the time to come back with a login.

Old metadata must not end a log lease. A node that restarts replays its metadata from a time when the
owner may not have existed, and would otherwise compact what an archiver has not copied yet. So the local
copy decides only if it is at least as new as the one that granted the log lease, or else after a
linearizable read has confirmed it (`access_policy.py`).
"""

from typing import Final

from raftq.broker.server.access.access_policy import AccessPolicy
from raftq.broker.server.access.audit_trail import AuditTrail
from raftq.broker.server.context import NodeContext
from raftq.broker.server.log_leases import LogLease, LogLeaseKey
from raftq.broker.server.routing.metadata_confirmation import MetadataConfirmation

_REASON: Final = "its owner was deleted or lost the audit permission"


class LogLeaseOwners:
    """Compares this node's log leases with the users."""

    def __init__(
        self, context: NodeContext, policy: AccessPolicy, confirmation: MetadataConfirmation, trail: AuditTrail
    ) -> None:
        self._log_leases = context.log_leases
        self._policy = policy
        self._confirmation = confirmation
        self._trail = trail
        self._is_confirming = False
        self._log_leases.on_revoked = self._record

    def review(self, *, is_confirmed: bool = False) -> None:
        """End the leases of users who may not audit.

        Call it after each change of the users, and now and then to repeat a failed confirmation.
        """
        revoked: list[LogLeaseKey] = []
        needs_confirmation = False
        for key, lease in self._log_leases.leases.items():
            if not key.user_id:
                continue
            owner = self._policy.user(key.user_id)
            if owner.name is not None:
                lease.owner = owner.name
            if owner.may("audit"):
                continue
            granted = lease.granted_revision
            if is_confirmed or (granted is not None and self._policy.revision >= granted):
                revoked.append(key)
            else:
                needs_confirmation = True
        if revoked:
            self._log_leases.revoke(revoked, _REASON)
        if needs_confirmation and not self._is_confirming:
            self._is_confirming = True
            self._confirmation.confirm(self._confirmation_ended)

    def _confirmation_ended(self, is_confirmed: bool) -> None:
        self._is_confirming = False
        if is_confirmed:
            self._policy.refresh()
            self.review(is_confirmed=True)

    def _record(self, key: LogLeaseKey, lease: LogLease, reason: str) -> None:
        if self._policy.is_secured:  # An open cluster has no audit trail.
            details = {"id": str(key), "owner": lease.owner, "holder": lease.holder}
            self._trail.record("log_lease_ended", details=details, reason=reason)
