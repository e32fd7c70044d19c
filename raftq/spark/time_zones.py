"""Converts the value of `spark.sql.session.timeZone`, which is a Java zone id, to a Python time zone.

The live source needs it for a `startingTimestamp` or `endingTimestamp` without an offset.
"""

import re
from datetime import UTC, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pyspark import TaskContext

SETTING: Final = "spark.sql.session.timeZone"

_OFFSET: Final = re.compile(r"(?:UTC|GMT|UT)?([+-])(\d\d?)(?::?(\d\d?))?(?::?(\d\d))?")

_SHORT_IDS: Final = {
    "ACT": "Australia/Darwin",
    "AET": "Australia/Sydney",
    "AGT": "America/Argentina/Buenos_Aires",
    "ART": "Africa/Cairo",
    "AST": "America/Anchorage",
    "BET": "America/Sao_Paulo",
    "BST": "Asia/Dhaka",
    "CAT": "Africa/Harare",
    "CNT": "America/St_Johns",
    "CST": "America/Chicago",
    "CTT": "Asia/Shanghai",
    "EAT": "Africa/Addis_Ababa",
    "ECT": "Europe/Paris",
    "IET": "America/Indiana/Indianapolis",
    "IST": "Asia/Kolkata",
    "JST": "Asia/Tokyo",
    "MIT": "Pacific/Apia",
    "NET": "Asia/Yerevan",
    "NST": "Pacific/Auckland",
    "PLT": "Asia/Karachi",
    "PNT": "America/Phoenix",
    "PRT": "America/Puerto_Rico",
    "PST": "America/Los_Angeles",
    "SST": "Pacific/Guadalcanal",
    "VST": "Asia/Ho_Chi_Minh",
}
"""The abbreviations that Java knows and the time zone database does not."""


def parse_zone(zone_id: str | None) -> tzinfo | None:
    """The time zone with this Java id, or None if this Python does not know it."""
    if not zone_id:
        return None
    if zone_id in {"Z", "UT", "UTC"}:
        return UTC
    try:
        if found := _OFFSET.fullmatch(zone_id):
            sign, hours, minutes, seconds = found.groups(default="0")
            offset = timedelta(hours=int(hours), minutes=int(minutes), seconds=int(seconds))
            return timezone(-offset if sign == "-" else offset)
        return ZoneInfo(_SHORT_IDS.get(zone_id, zone_id))
    except ZoneInfoNotFoundError, ValueError, OSError:
        return None


def zone_of_task() -> tzinfo | None:
    """The zone of the session whose query this task runs. Spark tells it to tasks, and not to planners."""
    task = TaskContext.get()
    return None if task is None else parse_zone(task.getLocalProperty(SETTING))
