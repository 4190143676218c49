"""Small modules shared by several packages.

Files:

durable      durable writes and atomic replacement
saved_table  saves state files off the event loop
textfiles    decodes text and TOML that a user has written
paths        tells a missing path from one that cannot be checked
node_files   finds the node's files from inside a pod
inotify      watches directories
permissions  explains a denied access
selinux      recognises SELinux as the cause of a permission error

Tasks and time:

concurrency  a worker pool, and the supervision of a component's tasks
backoff      exponential backoff and named timers
wakeups      sleeps that wake the process less often
resources    copes with a shortage of file descriptors or threads
slow_start   the round trips that TCP's slow start adds to a download

Memory:

bounded      a dictionary with a size limit
multimap     a compact index from each key to a set of values
strings      shares one object between equal strings
imports      keeps libraries from importing optional dependencies

Reporting:

findings     the results of health checks
health       the node's readiness
series       starts a labelled metric at zero
systemd      tells systemd that the node is ready
log_queue    a standard error stream that never blocks

Kubernetes:

chart_values    names the chart's values in a remedy
cluster_domain  reads the cluster's DNS domain from a pod's resolv.conf
"""
