"""Collects the model's violations, and counts what it has checked and allowed."""

from collections import Counter

from raftq.sim.tasks.model.allowances import Allowance


class Verdict:
    """Has the first violation of each rule. The counts show a rule that no seed reaches."""

    def __init__(self) -> None:
        self.violations: dict[str, str] = {}
        self.counters = Counter[str]()

    def require(self, rule: str, holds: object, *subjects: object) -> None:
        self.counters[f"checked {rule}"] += 1
        if not holds:
            self.violations.setdefault(rule, f"{rule}: {'; '.join(map(str, subjects))}")

    def allows(self, allowance: Allowance, applies: object) -> bool:
        """Return whether the caveat applies. Ask only once the promise itself is broken, because this counts."""
        if applies:
            self.counters[f"allowed {allowance.name.lower()}"] += 1
        return bool(applies)
