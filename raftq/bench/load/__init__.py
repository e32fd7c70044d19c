"""`raftq bench load`: runs a workload of the user's choice on a cluster, through the public client.

A coordinator creates the queues, and divides the producers and consumers among generator processes.
It polls them for their figures, and compares their ledgers at the end.

    workload                what to run, and which loads are impossible
    workload_file           the workload files of the OpenMessaging Benchmark
    run, queues             the coordinator, and the queues that it creates and deletes
    protocol, processes     what it exchanges with generators, and how local ones start
    generator               one process's share of the work
    sending, receiving      a producer and a consumer
    bodies                  a message's body, which names its producer and its scheduled time
    keys                    how a message's key is chosen
    meter                   what a generator measures
    ledger                  which messages were lost, duplicated or reordered
    report, charts          the merged figures
    find_rate, rate_search  the search for the highest rate, and the rates that it tries
    bottleneck              what limited that rate
"""
