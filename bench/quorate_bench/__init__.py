"""Quorate's benchmarks. The package uses only the standard library and needs Linux.

cli          the entry point: common options, signals, exit status
suite        suites and sections, and the choice of the two sides of a comparison
suites/      one module for each subcommand
programs     builds or locates server binaries and identifies them
servers      starts and stops servers on loopback
postgres     starts a replicated PostgreSQL
queues       runs the clients of job queues, which are in jobs/
native/      the floor, the delay relay and the slow clock, in C
load         runs the load generator in interleaved rounds
callgrind    counts instructions per operation
report       ratios with their spread, as a table and as CSV
workloads    runs the standard workloads, with or without a node failure
performance  measures the manual's performance page
results      turns those measurements into tables and charts
ratios       adds the results of the suites leader and commands to them
plots        SVG charts
hosts        runs a cluster and its load on other hosts, over ssh
resp         a minimal client for the Redis protocol
system       errors, subprocesses and polling
"""
