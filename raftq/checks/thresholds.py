"""The thresholds at which `raftq cluster check` reports a risk.

Where an alert covers the same thing, it has the same threshold.
"""

from typing import Final

from raftq.base.limits import LOG_TIME_ALARM_US

CERTIFICATE_WARNING_SECONDS: Final = 14 * 86_400
BACKUP_OLD_SECONDS: Final = 36 * 3_600
DISK_LOW_BYTES: Final = 2**30
CLOCK_ERROR_US: Final = LOG_TIME_ALARM_US

UNCONSUMED_SECONDS: Final = 600
"""How long messages may wait for a consumer that comes and goes."""

REFUSED_LOGINS: Final = 3
"""Fewer refusals in a row may be a mistyped password."""
