"""The benchmark harness behind `raftq bench` and `raftq bench compare`.

workloads, results         the workloads of `raftq bench`, and their result rows
brokers/                   a driver for each broker in a comparison
cases, latency, failover   the workloads of a comparison, the same for every broker
jobs, backlogs, neighbours more of those: waiting workers, large and failed backlogs, a flooded neighbour
moves                      a large partition that moves to another group under load
backups                    a backup under a steady sender, and its restore
fairness                   fair queues, and a delivery rate through a failover
child                      runs a client in another process
features, recorded         those workloads on raftq alone; a recorded log as a workload
warm_up                    waits for a JVM broker's JIT compiler
metering, disk             CPU and memory of the nodes; the disk's own throughput
rounds                     runs the brokers in turn, each on fresh data
histogram, summary, plots  statistics and charts over several rounds
extra                      loads the optional packages of the `bench` extra
processes                  an alias of `raftq.launcher.processes`
"""
