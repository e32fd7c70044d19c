"""The benchmark harness behind `raftq bench` and the scripts in a checkout's bench/ folder.

A case is a named workload. It runs on a broker's cluster, through a driver, and gives one row.

    load/              a workload of the user's choice (`raftq bench load`)
    brokers/           a driver for each broker
    cases              the cases that any broker can run
    comparison         runs them on several brokers in turn (`raftq bench compare`), for `comparison_charts`
    shared_cluster     the default cases, on one raftq cluster (`raftq bench run`)
    many_queues        the cost of a number of queues (`raftq bench queues`)
    application_costs  SQS, transactions and event stores (`raftq bench applications`), with `saved_order`
    isolation          a quiet queue beside each kind of neighbour (`raftq bench neighbours`)
    result_rows        a row of client figures, and statistics over several rounds
    metering           adds the nodes' costs to a row
    client_tasks       runs clients concurrently, or in another process
    optional_packages  imports the packages of the `bench` extra

The workloads of the cases are in `throughput`, `latency_workloads`, `backlogs`, `quiet_queue`, `failover` and
`keyed_logs`. Those for features that only raftq has are in `copy_workloads`, `fairness`, `recorded_replay` and
`ageing`.
"""
