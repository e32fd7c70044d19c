"""Plans and injects the simulator's faults. As in Jepsen, the injector is called the nemesis.

fault_plan.py   the fault kinds, and a run's random schedule of them
nemesis.py      injects and heals a plan
log_damage.py   the faults that damage a replica's files
clock_jumps.py  the fault that moves all wall clocks
mutations.py    deliberate bugs in the real code, to test the checkers
"""
