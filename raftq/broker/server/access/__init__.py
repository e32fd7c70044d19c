"""Authentication, authorization, quotas and the audit trail.

The node that accepts a request checks it (`guard`, `header_claims`), before coalescing or routing, and forwards it
with the user's id. The group's leader checks only what the group knows: who owns a session, a delivery or
a producer (`ownership`). Nodes trust each other; TLS on the peer port justifies that.

A node decides from its own copy of the metadata, and only while that copy is known to be recent or the cluster is
known to be open, which means without users (`access_policy`). Otherwise it refuses with `Busy`.
`access_control` builds the components.
"""
