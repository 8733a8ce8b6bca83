# Prometheus alert rules for Cairn. They expect the job `cairn` and the target label `cluster`, as in prometheus.yml.
# Every management instance exports the same series, so the rules aggregate over instances.
# Test: promtool test rules cairn.test.yml
groups:
  - name: cairn
    rules:
      - alert: CairnManagementDown
        expr: max by (cluster) (up{job="cairn"}) == 0
        for: 2m
        labels: {severity: super_critical}
        annotations:
          summary: "No management instance can be scraped: all are down, or the metadata servers have no quorum."
          command: "cairn -c {{ $labels.cluster }} explain"
      - alert: CairnManagementInstanceDown
        expr: up{job="cairn"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The management instance {{ $labels.instance }} does not respond."
          command: "cairn -c {{ $labels.cluster }} explain"
      - alert: CairnMetadataUnavailable
        expr: max by (cluster) (cairn_cluster_reachable) == 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "The metadata servers do not answer."
          command: "cairn -c {{ $labels.cluster }} explain"
      - alert: CairnChunksOffline
        expr: max by (cluster) (cairn_cluster_chunks{state="offline"}) > 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "Some chunks have no reachable replica, so their reads and writes wait."
          command: "cairn -c {{ $labels.cluster }} explain chunks-offline"
      - alert: CairnWritesBlocked
        expr: max by (cluster) (cairn_cluster_chunks{state="blocked"}) > 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "Some chunks have fewer replicas than the minimum, so their writes wait."
          command: "cairn -c {{ $labels.cluster }} explain writes-blocked"
      - alert: CairnIoLatency
        expr: |
          max by (cluster) (
            rate(cairn_cluster_latency_seconds_sum{op=~"read|write"}[2m])
            / (rate(cairn_cluster_latency_seconds_count{op=~"read|write"}[2m]) > 0)
          ) > 1
        for: 2m
        labels: {severity: super_critical}
        annotations:
          summary: "Reads or writes take more than 1 second on average."
          command: "cairn -c {{ $labels.cluster }} explain io-latency"
      - alert: CairnRepairSuspended
        expr: max by (cluster) (cairn_cluster_repair_suspended) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Automatic repair is suspended because too many servers are offline."
          command: "cairn -c {{ $labels.cluster }} explain repair-suspended"
      - alert: CairnChunkServerDown
        expr: max by (cluster, disk, host) (cairn_disk_state{state="inactive"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} is down."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnChunkServerOffline
        expr: max by (cluster, disk, host) (cairn_disk_state{state=~"offline|failed"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} is offline or has failed."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnDiskErrors
        expr: max by (cluster, disk, host) (cairn_disk_flag{flag!="h"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} has disk errors."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnChecksumErrors
        expr: max by (cluster, disk, host) (cairn_disk_flag{flag="h"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} has found corrupt blocks."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnDiskSlow
        expr: |
          max by (cluster, disk, host) (
            rate(cairn_disk_latency_seconds_sum{op=~"read|write"}[2m])
            / (rate(cairn_disk_latency_seconds_count{op=~"read|write"}[2m]) > 0)
          ) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} takes more than 200 milliseconds on average."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnMetadataServerDown
        expr: max by (cluster, mds, address) (cairn_mds_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "MDS#{{ $labels.mds }} at {{ $labels.address }} is down."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.mds }}"
      - alert: CairnMetadataDiskFull
        expr: max by (cluster, mds, address) (cairn_mds_low_space) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "MDS#{{ $labels.mds }} at {{ $labels.address }} is low on disk space."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.mds }}"
      - alert: CairnClusterFilling
        expr: max by (cluster) (cairn_cluster_used_bytes / cairn_cluster_capacity_bytes) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cluster is at least 80% full."
          command: "cairn -c {{ $labels.cluster }} explain cluster-full"
      - alert: CairnClusterFull
        expr: max by (cluster) (cairn_cluster_used_bytes / cairn_cluster_capacity_bytes) >= 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster is at least 95% full."
          command: "cairn -c {{ $labels.cluster }} explain cluster-full"
      - alert: CairnChunkServerFull
        expr: max by (cluster, disk, host) (cairn_disk_used_bytes / cairn_disk_capacity_bytes) >= 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} is at least 95% full."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      - alert: CairnSpaceForecast
        expr: max by (cluster) (predict_linear(cairn_cluster_allocatable_bytes[1d], 14 * 86400)) < 0
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "At the growth of the last day, the cluster will be full within 14 days."
          command: "cairn -c {{ $labels.cluster }} explain space-forecast"
      - alert: CairnChunksDegraded
        expr: max by (cluster) (cairn_cluster_chunks{state=~"degraded|urgent"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Some chunks have fewer replicas than configured."
          command: "cairn -c {{ $labels.cluster }} explain chunks-degraded"
      - alert: CairnReplicasDamaged
        expr: max by (cluster) (cairn_cluster_damaged_replicas) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas with corrupt blocks have not been replaced."
          command: "cairn -c {{ $labels.cluster }} explain replicas-damaged"
      - alert: CairnHealthUnknown
        expr: max by (cluster) (cairn_cluster_health{state="unknown"}) == 1
        for: 2m
        labels: {severity: unknown}
        annotations:
          summary: "The health of the cluster is unknown."
          command: "cairn -c {{ $labels.cluster }} explain health-unknown"
