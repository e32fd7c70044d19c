"""Commands for users, quotas, usage and certificates."""
