"""Seeded arbitrary records, made by replacing parts of the records that an application really wrote."""

import json

from raftq.base.reserved_names import DECLARED

NUMBERS = [
    *("0", "-1", "1e18", "-1e18", "1e308", "1e999", "253402300800", "0.0000001", "NaN"),
    *("-Infinity", "65536", str(2**63), str(-(2**63)), str(2**64), "1" + "0" * 400, "9" * 4300),
]
TEXTS = [
    *("", " ", "-x", "--url=x", "$(touch x)", "`touch x`", "a'b\"c", "a\nb", "\x00", "\x1b[2J"),
    *("\ud800", "\udcff", "\u202e", "²", "../x", "{0}%s", "<img src=x>", "é" * 5_000),
    *("* * * * *", "0 0 29 2 *", "0 0 31 2 *", "Europe", "raftq.flow"),
]
OTHERS = ["null", "true", "[]", "{}", "[null]", '{"a":{}}', "[1,2,3]", '["a"]']
DEPTHS = [33, 199, 201, 499, 600, 900, 960, 5_000]
TIMESTAMPS = [0, 1, 253_402_300_799.9]
_MARK = "the replaced part"


def nested(depth):
    return "[" * depth + "]" * depth


def reserved_names(kind):
    """Return the names in which raftq keeps state of its own."""
    return [each.text for each in DECLARED if each.kind == kind]


class Mutator:
    """`foreign` has the names, ids and positions of another application's jobs."""

    def __init__(self, generator, foreign):
        self.random = generator
        self.foreign = foreign

    def text(self):
        names = [each for each in self.foreign if isinstance(each, str)]
        return self.random.choice(self.random.choice([TEXTS, names]))

    def valid_text(self, length=200):
        return self.text().encode(errors="replace").decode()[:length]

    def headers(self):
        names = [*reserved_names("header"), "traceparent", self.valid_text()]
        fields = "queue", "partition", "offset", "delivery-count", "reason", "error", "subscription"
        names += [f"raftq-dead-{field}" for field in fields]
        others = [-1, 0, 2**63 - 1, True, None, b"\xff"]
        return {
            name: self.random.choice([self.valid_text(), self.random.choice(others)])
            for name in self.random.sample(names, self.random.choice([0, 1, 4, len(names)]))
        }

    def body(self, real):
        if self.random.random() < 0.05:
            return self.random.choice([b"", b"\xff", real[:-3], nested(5_000).encode()])
        member, separator, record = real.rpartition(b"\n")  # A journal numbers its results.
        return member + separator + self._mutated(record.decode()).encode()

    def _mutated(self, text):
        root = [json.loads(text)]
        holder, slot = self.random.choice(list(_slots(root)))
        replacement = self._replacement(holder[slot])
        holder[slot] = _MARK
        return json.dumps(root[0]).replace(json.dumps(_MARK), replacement)

    def _replacement(self, value):
        """Return JSON text. It mostly has the value's type, or few records would pass their decoder."""
        if isinstance(value, str) and value.startswith("{"):  # A call within a plan.
            return json.dumps(self._mutated(value))
        kind = type(value) if self.random.random() < 0.8 else None
        if kind is str:
            return json.dumps(self.text())
        if kind in {int, float}:
            positions = [str(each) for each in self.foreign if isinstance(each, int)]
            return self.random.choice(NUMBERS + positions)
        deep = nested(self.random.choice(DEPTHS))
        if kind is dict:
            return f"{{{json.dumps(self.text())}:{deep}}}"
        return self.random.choice([deep, deep, self.random.choice(OTHERS + NUMBERS)])


def _slots(holder):
    for slot in list(holder) if isinstance(holder, dict) else range(len(holder)):
        yield holder, slot
        if isinstance(holder[slot], dict | list):
            yield from _slots(holder[slot])
