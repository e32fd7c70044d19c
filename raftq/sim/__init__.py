"""The deterministic simulator: real nodes and clients on simulated clocks, disks and networks.

A whole cluster runs in one thread, on an event loop with virtual time: when no callback is ready,
time jumps to the next timer. Every delay, fault and identity is drawn from generators derived from
one seed. A seed therefore gives the same run in every process, and reproduces its failure.

The layers, highest first:

    bugs.py                  known bugs, and the scenario that exposes each
    refused_combinations.py  finds the combinations of a queue option and an action that raftq refuses
    ageing.py                finds leaks: under steady churn, files and objects must level off
    bug_scenarios.py         short scripted scenarios for planted bugs
    *_scenario.py            runs of their own for copies, outages, programs and tasks
    failover_mode.py         one fault after another, during which every call must end in time
    fleet/                   fleets of real workers, and the scheduling rules
    progress/                the progress mode: slow hardware, on which every call must end in time
    simulation.py            one run: cluster, workload, faults and result
    feature_mix.py           what a full-length run adds: further workloads, and a copy of the cluster
    backups/                 makes and verifies those copies: by backup and restore, promotion and forced recovery
    final_checks.py          the checks after all faults are healed and the queues are drained
    scenario.py              the driver for scripted fault scenarios
    copies/                  backups and standbys of a primary that goes back in time, and the clients' record
    tasks/                   an application of tasks and flows, and the model of what the task layer promises
    operators/               simulated operators: scaling, mistakes and recovery runbooks
    programs/                short programs on new clients, and the model of what a client promises
    workloads/               simulated client applications
    deployment/              the simulated cluster, and the monitor that feeds the checkers
    faults/                  the fault plan, its injector (the nemesis), and deliberate bugs
    checks/                  the checkers, and the reference model of a queue
    environment/             the event loop, processes, clocks, network and disks
    small_bounds.py          shrinks the queue state machine's size thresholds, so that a short run exceeds them

Rules

1. No decision depends on real time, real randomness or the hash of a str.
2. Simulated nodes share only the network: each runs in its own `Process`.
3. Any unhandled exception fails the run.
4. Trace event texts, worker names and the names passed to `generator` are data: changing one
   changes trace hashes.
5. Only the command line and tests import this package.
"""
