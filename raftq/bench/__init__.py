"""The benchmark harness behind `raftq bench` and the scripts in a checkout's bench/ folder.

A case is a named workload. It runs on a cluster from `clusters`, through a driver, and gives one row.

    load/                       a workload of the user's choice (`raftq bench load`)
    clusters                    starts and stops a broker's nodes
    brokers/                    a driver for each broker
    cases                       the cases that any broker can run
    workloads, latency, jobs,   their workloads
    backlogs, neighbours, failover, logs, singles
    rounds, contenders          run them on several brokers in turn (`raftq bench compare`)
    shared, features            run them on raftq alone: on one cluster, or each on a new one
    moves, backups, standby,    cases for features that only raftq has
    fairness, recorded, ageing
    many_queues, shards         the cost of a number of queues (`raftq bench queues`)
    applications/               SQS, transactions and event stores (`raftq bench applications`)
    isolation/                  a quiet queue beside each kind of neighbour (`raftq bench neighbours`)
    results, metering, disk     a row: client figures, node costs, and the disk's own throughput
    summary, histogram, plots   statistics and charts over several rounds
    warm_up                     waits for a JVM broker's JIT compiler
    child, tasks                run clients in another process, or concurrently
    extra                       imports the optional packages of the `bench` extra
"""
