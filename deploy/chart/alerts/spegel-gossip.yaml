# Each alert states the impact and the remedy. For details, run `spegel-gossip doctor` on the affected node.
# None of them should page: without the mirror, nodes pull from their registries.
# Every aggregation keeps cluster, namespace and job, because one store may hold the metrics of several installations.
groups:
  - name: spegel-gossip
    rules:
      - alert: SpegelGossipDown
        # A target that has vanished has no `up`. The second part finds an installation whose targets have all vanished, and
        # the third finds a Prometheus that scrapes no mirror.
        expr: >-
          up{job=~".*spegel-gossip.*"} == 0
          or (
            group by (cluster, namespace, job) (last_over_time(spegel_gossip_build_info[6h]))
              unless on (cluster, namespace, job) (spegel_gossip_build_info or up{job=~".*spegel-gossip.*"})
          )
          or (absent_over_time(spegel_gossip_build_info[6h]) unless on () up{job=~".*spegel-gossip.*"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ if $labels.instance }}The mirror on {{ $labels.node }} is down.{{ else }}Prometheus finds no mirror to scrape.{{ end }}
          description: >-
            {{ if $labels.instance }}The node pulls directly from registries, and peers cannot fetch its images. Check the pod's log
            and run `spegel-gossip status` on the node.{{ else }}The other alerts cannot fire. Check that the DaemonSet has pods, and
            that Prometheus selects the ServiceMonitor.{{ end }}
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#node
      - alert: SpegelGossipSplit
        # Prometheus still lists a removed pod for up to three minutes. A pod that it has listed for five minutes has
        # nevertheless run at the start of that time, so every mirror must have seen it.
        expr: >-
          min by (cluster, namespace, job, node) (max_over_time(spegel_gossip_members{state="alive"}[5m]))
            < on (cluster, namespace, job) group_left ()
          count by (cluster, namespace, job) (group by (cluster, namespace, job, instance) (
            spegel_gossip_members{state="alive"} and spegel_gossip_members{state="alive"} offset 5m
          ))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} sees only {{ $value }} of the running members."
          description: >-
            Partitioned nodes do not share images. Compare `spegel-gossip members` on both sides. All nodes need the same cluster
            key and name, and the peer port open for UDP and TCP.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#members
      - alert: SpegelGossipStoreUnreadable
        expr: spegel_gossip_store_connected == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The mirror on {{ $labels.node }} cannot connect to containerd."
          description: >-
            The mirror still serves the content that it has already listed. If containerd is running, compare
            spegelGossip.containerdSock with the values file for your platform.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#containerd
      - alert: SpegelGossipHostsBlocked
        expr: spegel_gossip_hosts_blocked > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} registries bypass the mirror on {{ $labels.node }}."
          description: >-
            Their hosts.toml files could not be updated. `spegel-gossip hosts show` on the node lists the files and the reasons.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#hosts-written
      - alert: SpegelGossipHostsNotWritten
        expr: increase(spegel_gossip_hosts_failures_total[10m]) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "hosts.toml cannot be written on {{ $labels.node }}."
          description: >-
            The pod's log has the error. Usually the directory is read-only, or the path is wrong for this platform.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#hosts-written
      - alert: SpegelGossipNotAsked
        expr: spegel_gossip_check{check="hosts-read"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "containerd on {{ $labels.node }} is bypassing the mirror."
          description: >-
            The node pulls directly from registries. `spegel-gossip doctor` on the node shows the configuration change.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#hosts-read
      - alert: SpegelGossipStrangers
        expr: sum by (cluster, namespace, job, node) (rate(spegel_gossip_wire_requests_refused_total[15m])) > 0.1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is rejecting requests on its peer port."
          description: >-
            The sender has no key, a different key or cluster name, or a skewed clock. The metric's label gives the reason.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#cluster-key
      - alert: SpegelGossipSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, namespace, job, node, le) (rate(spegel_gossip_loop_lateness_seconds_bucket[10m]))) > 0.5
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "The mirror on {{ $labels.node }} is responding slowly."
          description: >-
            The process is starved of CPU, and peers may declare it dead. Raise resources.requests.cpu.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#node
      - alert: SpegelGossipNameConflict
        expr: spegel_gossip_check{check="node-name"} == 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Another process is using the node name {{ $labels.node }}."
          description: >-
            Two processes have the same --node-name and receive each other's messages. Each logs the other's address.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#node-name
      - alert: SpegelGossipTcpBlocked
        expr: spegel_gossip_check{check="peer-tcp"} == 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} cannot reach all members over TCP."
          description: >-
            The node is a member but cannot fetch from these peers. Open the peer port for TCP between all nodes.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#peer-tcp
      - alert: SpegelGossipUdpBlocked
        expr: spegel_gossip_check{check="peer-udp"} == 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} cannot reach all members over UDP."
          description: >-
            Membership has fallen back to TCP, which is slower. Open the peer port for UDP between all nodes, in both directions.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#peer-udp
      - alert: SpegelGossipLayersDiscarded
        expr: spegel_gossip_check{check="layers-kept"} > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} lacks compressed layers of its images."
          description: >-
            Peers cannot fetch these layers. `spegel-gossip doctor` on the node shows whether to free disk space, change a
            setting or restore the layers.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#layers-kept
      - alert: SpegelGossipOtherKey
        expr: spegel_gossip_check{check="cluster-key"} > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} and another node have different cluster keys or names."
          description: >-
            They do not share images. Give all nodes the same key and the same --cluster-name.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#cluster-key
      - alert: SpegelGossipStateDisk
        expr: spegel_gossip_check{check="state-dir"} == 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} cannot write to its state directory."
          description: >-
            The node may not find its peers after a restart. Free disk space, or mount the directory read-write.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#state-dir
      - alert: SpegelGossipMemberDead
        # Require a majority, because an isolated node considers all others dead.
        expr: >-
          count by (cluster, namespace, job, member) (spegel_gossip_member_dead_seconds > 3600 < 7200)
            > on (cluster, namespace, job) group_left ()
          0.5 * count by (cluster, namespace, job) (spegel_gossip_build_info)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.member }} has been dead for more than an hour."
          description: >-
            Images that only this node held now come from registries. Check the node. If it will not return, delete its Node, which
            resolves the alert.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#members
      - alert: SpegelGossipNodeTainted
        expr: max by (cluster, namespace, job, tainted_node) (spegel_gossip_startup_taint_stuck) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.tainted_node }} still has the startup taint."
          description: >-
            Pods are not scheduled on the node, and the mirrors cannot remove the taint. `spegel-gossip doctor --cluster` gives
            the API server's error, and the command that removes it.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#startup-taint
      - alert: SpegelGossipTaintsUnwatched
        expr: spegel_gossip_check{check="startup-taint"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} cannot watch Nodes for overdue startup taints."
          description: >-
            A new node whose mirror never starts may stay tainted. Restore the pod's access to the API server.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#startup-taint
      - alert: SpegelGossipWrongBlobs
        expr: spegel_gossip_check{check="wrong-blobs"} == 2
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} received a corrupt blob from a peer."
          description: >-
            The blob was discarded. The sender's disk may be failing. The log names the sender and the digest.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#wrong-blobs
      - alert: SpegelGossipClock
        expr: spegel_gossip_check{check="clock"} > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} detects clock skew between members."
          description: >-
            The protocol tolerates skew, but tag records are compared by age. Synchronize the clocks with NTP.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#clock
      - alert: SpegelGossipRegistryFallback
        # A new node may resolve all its images before its first scrape, which increase() does not count.
        expr: >-
          sum by (cluster, namespace, job) (
            spegel_gossip_registry_fallbacks_total{reason="outage"} and ignoring (reason) time() - process_start_time_seconds < 900
            or increase(spegel_gossip_registry_fallbacks_total{reason="outage"}[15m])
          ) > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "The cluster is resolving image names because a registry appears to be down."
          description: >-
            Tags may be stale, and pull credentials are not checked. `spegel-gossip doctor` names the registry. If it is up,
            allow the mirror's pods to reach it.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#registry
      - alert: SpegelGossipUnderReplicated
        expr: spegel_gossip_under_replicated_images > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} images on {{ $labels.node }} have fewer copies than minCopies."
          description: >-
            Losing a node during a registry outage could make them unavailable. `spegel-gossip images --at-risk` lists them.
            Free disk space on other nodes, or raise spegelGossip.spareBudget.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#copies
      - alert: SpegelGossipCoverLost
        # Only a rule of the operator gives an image one of these policies. The reasons that are left out are by design, or
        # pass by themselves. One node that is down gives every covered image the reason `unreachable`. Another mirror may
        # take over the count, which the range bridges.
        expr: >-
          sum by (cluster, namespace, job, reason) (max by (cluster, namespace, job, reason, policy) (max_over_time(
            spegel_gossip_uncovered_images{policy=~"login|fallback|cluster", reason!~"import|sandbox|tag-policy|publishing|survey-pending|unreachable"}[5m]
          ))) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} images in use lack the outage cover that their policy asks for ({{ $labels.reason }})."
          description: >-
            Their pods may not start on another node while the registry is down. `spegel-gossip images --in-use --uncovered`
            lists the images, each with its remedy.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#cover
      - alert: SpegelGossipPeersSlower
        # The smallest pulls mostly wait for round trips.
        expr: max by (cluster, namespace, job, size) (spegel_gossip_peer_pull_time_ratio{size!="0-10MB"}) > 1.5
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'Pulls of {{ $labels.size }} take {{ $value | printf "%.1f" }} times as long from peers as from the registry.'
          description: >-
            The mirror saves registry traffic, but delays pods. Look for slow nodes on the status page, and for mirrors that are
            short of CPU. `spegel-gossip pause` sends all pulls to the registry.
          runbook_url: https://github.com/spegel-gossip/spegel-gossip/blob/main/docs/operations.md#if-peers-are-slower
