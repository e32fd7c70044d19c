"""Text that must be shown as it is, and text that must not."""

ASTRONAUT = "\U0001f469\U0001f3fd\u200d\U0001f680"
WALES = "\U0001f3f4\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f"
PERSIAN = "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645"
HEBREW = "\u05e9\u05dc\u05d5\u05dd"

CHARACTERS = (
    ASTRONAUT,
    WALES,
    "\u044f",
    "e\u0301",
    "\u0915\u093f",
    "\u1112\u1161\u11ab",  # A Korean syllable in parts.
    "\U0001fae8",
    "\U0001faea",  # Newer than the tables of Python 3.14, as is the next one's accent.
    "a\u1acf",
    "\u0915\u094d\u0937",  # A conjunct of Hindi.
    "\u0e19\u0e49\u0e33",  # A syllable of Thai.
    "\uff76\uff9e",
    "\U0001f1fa\U0001f1e6",  # A flag.
    "\U0001f3f3\ufe0f\u200d\U0001f308",
    "\U0001f642\u200d\u2194\ufe0f",
    "1\ufe0f\u20e3",
)
"""Each is one character to a reader."""

ORDINARY = (
    *CHARACTERS,
    PERSIAN,
    "PDF\u200c\u0647\u0627",
    f"{HEBREW}!\u200f",
    "\u0dc1\u0dca\u200d\u0dbb\u0dd3",  # Sinhala.
    "\u0e44\u0e17\u0e22\u200b\u0e14\u0e35",  # Two words of Thai.
    "\u845b\U000e0100",
    "10\xa0000\u202f\u20ac\u3000x",
)

MISLEADING = {
    "a\x1b[2J\x00\x9b": r"a\x1b[2J\x00\x9b",
    "gpj\u202e.exe": r"gpj\u202e.exe",
    f"{HEBREW}\u2067": rf"{HEBREW}\u2067",
    "ad\u200bmin": r"ad\u200bmin",
    "ad\u200cmin": r"ad\u200cmin",
    "ad\u200dmin": r"ad\u200dmin",
    "ad\xadmin": r"ad\xadmin",
    "admin\u200f\u061c": r"admin\u200f\u061c",
    "admin\ufe0f": r"admin\ufe0f",
    "admin\u3164": r"admin\u3164",
    "admin\U000e0061": r"admin\U000e0061",
    "\ufeffadmin": r"\ufeffadmin",
    f"{PERSIAN}\u200c": rf"{PERSIAN}\u200c",
    f"{ASTRONAUT}\u200d": rf"{ASTRONAUT}\u200d",
    "\U0001f600\ufe0f\ufe0f\U000e0100": "\U0001f600\ufe0f" + r"\ufe0f\U000e0100",
}
"""Each with how it is shown."""
