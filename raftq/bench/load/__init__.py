"""`raftq bench load`: runs a workload of the user's choice on a cluster, through the public client.

A coordinator creates the queues, and divides the producers and consumers among generator processes.
It polls them for their figures, and compares their ledgers at the end.

    workload            what to run, and which loads are impossible
    workload_file       the workload files of the OpenMessaging Benchmark
    coordinator         creates the queues, and runs the generators
    generator_protocol  what it exchanges with them
    processes           starts local generators
    spark_generators    starts generators on Spark executors
    generator           one process's producers and consumers
    meter               what a generator measures, and which messages were lost, duplicated or reordered
    load_report         the merged figures, and their charts
    rate_search         the search for the highest rate, and what limited it
"""
