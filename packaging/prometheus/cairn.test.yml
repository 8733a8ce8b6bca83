# Each case has a cluster `bad` that two instances report, and a cluster `good` that is just within the limit.
# The alert must not fire before its time, and must then fire once, for `bad` only.
rule_files:
  - cairn.rules.yml
evaluation_interval: 1m
tests:
  - name: CairnManagementDown
    interval: 1m
    input_series:
      - series: 'up{job="cairn",cluster="bad",instance="a"}'
        values: 0+0x120
      - series: 'up{job="cairn",cluster="bad",instance="b"}'
        values: 0+0x120
      - series: 'up{job="cairn",cluster="good",instance="c"}'
        values: 1+0x120
      - series: 'up{job="cairn",cluster="good",instance="d"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnManagementDown, eval_time: 1m, exp_alerts: []}
      - alertname: CairnManagementDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: super_critical, cluster: "bad"}
            exp_annotations:
              summary: "No management instance can be scraped: all are down, or the metadata servers have no quorum."
              command: "cairn -c bad explain"
  - name: CairnManagementInstanceDown
    interval: 1m
    input_series:
      - series: 'up{job="cairn",cluster="bad",instance="a"}'
        values: 0+0x120
      - series: 'up{job="cairn",cluster="bad",instance="b"}'
        values: 1+0x120
    alert_rule_test:
      - {alertname: CairnManagementInstanceDown, eval_time: 4m, exp_alerts: []}
      - alertname: CairnManagementInstanceDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", instance: "a", job: "cairn"}
            exp_annotations:
              summary: "The management instance a does not respond."
              command: "cairn -c bad explain"
  - name: CairnMetadataUnavailable
    interval: 1m
    input_series:
      - series: 'cairn_cluster_reachable{job="cairn",cluster="bad",instance="a"}'
        values: 0+0x120
      - series: 'cairn_cluster_reachable{job="cairn",cluster="bad",instance="b"}'
        values: 0+0x120
      - series: 'cairn_cluster_reachable{job="cairn",cluster="good",instance="c"}'
        values: 1+0x120
      - series: 'cairn_cluster_reachable{job="cairn",cluster="good",instance="d"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnMetadataUnavailable, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataUnavailable
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: super_critical, cluster: "bad"}
            exp_annotations:
              summary: "The metadata servers do not answer."
              command: "cairn -c bad explain"
  - name: CairnDataLost
    interval: 1m
    input_series:
      - series: 'cairn_damaged_volumes{job="cairn",cluster="bad",instance="a"}'
        values: 1+0x120
      - series: 'cairn_damaged_volumes{job="cairn",cluster="good",instance="c"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnDataLost, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDataLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad"}
            exp_annotations:
              summary: "Volumes, files or objects have ranges that no reachable replica can read."
              command: "cairn -c bad damage list"
  - name: CairnChunksOffline
    interval: 1m
    input_series:
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="a",state="offline"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="b",state="offline"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="good",instance="c",state="offline"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnChunksOffline, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunksOffline
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: super_critical, cluster: "bad"}
            exp_annotations:
              summary: "Some chunks have no reachable replica, so their reads and writes wait."
              command: "cairn -c bad explain chunks-offline"
  - name: CairnWritesBlocked
    interval: 1m
    input_series:
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="a",state="blocked"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="b",state="blocked"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="good",instance="c",state="blocked"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnWritesBlocked, eval_time: 0m, exp_alerts: []}
      - alertname: CairnWritesBlocked
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: super_critical, cluster: "bad"}
            exp_annotations:
              summary: "Some chunks have fewer replicas than the minimum, so their writes wait."
              command: "cairn -c bad explain writes-blocked"
  - name: CairnIoLatency
    interval: 1m
    input_series:
      - series: 'cairn_cluster_latency_seconds_sum{job="cairn",cluster="bad",instance="a",op="write"}'
        values: 0+150x120
      - series: 'cairn_cluster_latency_seconds_sum{job="cairn",cluster="bad",instance="b",op="write"}'
        values: 0+150x120
      - series: 'cairn_cluster_latency_seconds_sum{job="cairn",cluster="good",instance="c",op="write"}'
        values: 0+50x120
      - series: 'cairn_cluster_latency_seconds_count{job="cairn",cluster="bad",instance="a",op="write"}'
        values: 0+100x120
      - series: 'cairn_cluster_latency_seconds_count{job="cairn",cluster="bad",instance="b",op="write"}'
        values: 0+100x120
      - series: 'cairn_cluster_latency_seconds_count{job="cairn",cluster="good",instance="c",op="write"}'
        values: 0+100x120
    alert_rule_test:
      - {alertname: CairnIoLatency, eval_time: 1m, exp_alerts: []}
      - alertname: CairnIoLatency
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: super_critical, cluster: "bad"}
            exp_annotations:
              summary: "Reads or writes take more than 1 second on average."
              command: "cairn -c bad explain io-latency"
  - name: CairnRepairSuspended
    interval: 1m
    input_series:
      - series: 'cairn_cluster_repair_suspended{job="cairn",cluster="bad",instance="a"}'
        values: 1+0x120
      - series: 'cairn_cluster_repair_suspended{job="cairn",cluster="bad",instance="b"}'
        values: 1+0x120
      - series: 'cairn_cluster_repair_suspended{job="cairn",cluster="good",instance="c"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnRepairSuspended, eval_time: 0m, exp_alerts: []}
      - alertname: CairnRepairSuspended
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad"}
            exp_annotations:
              summary: "Automatic repair is suspended because too many servers are offline."
              command: "cairn -c bad explain repair-suspended"
  - name: CairnChunkServerDown
    interval: 1m
    input_series:
      - series: 'cairn_disk_state{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",state="inactive"}'
        values: 1+0x120
      - series: 'cairn_disk_state{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",state="inactive"}'
        values: 1+0x120
      - series: 'cairn_disk_state{job="cairn",cluster="good",instance="c",disk="1025",host="node1",state="inactive"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnChunkServerDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 is down."
              command: "cairn -c bad explain 1025"
  - name: CairnChunkServerOffline
    interval: 1m
    input_series:
      - series: 'cairn_disk_state{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",state="failed"}'
        values: 1+0x120
      - series: 'cairn_disk_state{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",state="failed"}'
        values: 1+0x120
      - series: 'cairn_disk_state{job="cairn",cluster="good",instance="c",disk="1025",host="node1",state="failed"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnChunkServerOffline, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerOffline
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 is offline or has failed."
              command: "cairn -c bad explain 1025"
  - name: CairnDiskErrors
    interval: 1m
    input_series:
      - series: 'cairn_disk_flag{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",flag="H"}'
        values: 1+0x120
      - series: 'cairn_disk_flag{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",flag="H"}'
        values: 1+0x120
      - series: 'cairn_disk_flag{job="cairn",cluster="good",instance="c",disk="1025",host="node1",flag="H"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnDiskErrors, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDiskErrors
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 has disk errors."
              command: "cairn -c bad explain 1025"
  - name: CairnChecksumErrors
    interval: 1m
    input_series:
      - series: 'cairn_disk_flag{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",flag="h"}'
        values: 1+0x120
      - series: 'cairn_disk_flag{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",flag="h"}'
        values: 1+0x120
      - series: 'cairn_disk_flag{job="cairn",cluster="good",instance="c",disk="1025",host="node1",flag="h"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnChecksumErrors, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChecksumErrors
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 has found corrupt blocks."
              command: "cairn -c bad explain 1025"
  - name: CairnDiskSlow
    interval: 1m
    input_series:
      - series: 'cairn_disk_latency_seconds_sum{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",op="read"}'
        values: 0+30x120
      - series: 'cairn_disk_latency_seconds_sum{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",op="read"}'
        values: 0+30x120
      - series: 'cairn_disk_latency_seconds_sum{job="cairn",cluster="good",instance="c",disk="1025",host="node1",op="read"}'
        values: 0+10x120
      - series: 'cairn_disk_latency_seconds_count{job="cairn",cluster="bad",instance="a",disk="1025",host="node1",op="read"}'
        values: 0+100x120
      - series: 'cairn_disk_latency_seconds_count{job="cairn",cluster="bad",instance="b",disk="1025",host="node1",op="read"}'
        values: 0+100x120
      - series: 'cairn_disk_latency_seconds_count{job="cairn",cluster="good",instance="c",disk="1025",host="node1",op="read"}'
        values: 0+100x120
    alert_rule_test:
      - {alertname: CairnDiskSlow, eval_time: 4m, exp_alerts: []}
      - alertname: CairnDiskSlow
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 takes more than 200 milliseconds on average."
              command: "cairn -c bad explain 1025"
  - name: CairnRebuildSlow
    interval: 1m
    input_series:
      - series: 'cairn_disk_rebuild_seconds{job="cairn",cluster="bad",instance="a",disk="1025",host="node1"}'
        values: 200000+0x120
      - series: 'cairn_disk_rebuild_seconds{job="cairn",cluster="good",instance="c",disk="1025",host="node1"}'
        values: 100000+0x120
    alert_rule_test:
      - {alertname: CairnRebuildSlow, eval_time: 29m, exp_alerts: []}
      - alertname: CairnRebuildSlow
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "Rebuilding from CS#1025 on node1 would take more than two days."
              command: "cairn -c bad explain 1025"
  - name: CairnMetadataServerDown
    interval: 1m
    input_series:
      - series: 'cairn_mds_up{job="cairn",cluster="bad",instance="a",mds="2",address="10.0.0.2:2510"}'
        values: 0+0x120
      - series: 'cairn_mds_up{job="cairn",cluster="bad",instance="b",mds="2",address="10.0.0.2:2510"}'
        values: 0+0x120
      - series: 'cairn_mds_up{job="cairn",cluster="good",instance="c",mds="2",address="10.0.0.2:2510"}'
        values: 1+0x120
    alert_rule_test:
      - {alertname: CairnMetadataServerDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataServerDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", mds: "2", address: "10.0.0.2:2510"}
            exp_annotations:
              summary: "MDS#2 at 10.0.0.2:2510 is down."
              command: "cairn -c bad explain 2"
  - name: CairnMetadataDiskFull
    interval: 1m
    input_series:
      - series: 'cairn_mds_low_space{job="cairn",cluster="bad",instance="a",mds="2",address="10.0.0.2:2510"}'
        values: 1+0x120
      - series: 'cairn_mds_low_space{job="cairn",cluster="bad",instance="b",mds="2",address="10.0.0.2:2510"}'
        values: 1+0x120
      - series: 'cairn_mds_low_space{job="cairn",cluster="good",instance="c",mds="2",address="10.0.0.2:2510"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnMetadataDiskFull, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataDiskFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", mds: "2", address: "10.0.0.2:2510"}
            exp_annotations:
              summary: "MDS#2 at 10.0.0.2:2510 is low on disk space."
              command: "cairn -c bad explain 2"
  - name: CairnClusterFilling
    interval: 1m
    input_series:
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="bad",instance="a"}'
        values: 80+0x120
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="bad",instance="b"}'
        values: 80+0x120
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="good",instance="c"}'
        values: 79+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="bad",instance="a"}'
        values: 100+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="bad",instance="b"}'
        values: 100+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="good",instance="c"}'
        values: 100+0x120
    alert_rule_test:
      - {alertname: CairnClusterFilling, eval_time: 4m, exp_alerts: []}
      - alertname: CairnClusterFilling
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad"}
            exp_annotations:
              summary: "The cluster is at least 80% full."
              command: "cairn -c bad explain cluster-full"
  - name: CairnClusterFull
    interval: 1m
    input_series:
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="bad",instance="a"}'
        values: 95+0x120
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="bad",instance="b"}'
        values: 95+0x120
      - series: 'cairn_cluster_used_bytes{job="cairn",cluster="good",instance="c"}'
        values: 94+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="bad",instance="a"}'
        values: 100+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="bad",instance="b"}'
        values: 100+0x120
      - series: 'cairn_cluster_capacity_bytes{job="cairn",cluster="good",instance="c"}'
        values: 100+0x120
    alert_rule_test:
      - {alertname: CairnClusterFull, eval_time: 0m, exp_alerts: []}
      - alertname: CairnClusterFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad"}
            exp_annotations:
              summary: "The cluster is at least 95% full."
              command: "cairn -c bad explain cluster-full"
  - name: CairnChunkServerFull
    interval: 1m
    input_series:
      - series: 'cairn_disk_used_bytes{job="cairn",cluster="bad",instance="a",disk="1025",host="node1"}'
        values: 95+0x120
      - series: 'cairn_disk_used_bytes{job="cairn",cluster="bad",instance="b",disk="1025",host="node1"}'
        values: 95+0x120
      - series: 'cairn_disk_used_bytes{job="cairn",cluster="good",instance="c",disk="1025",host="node1"}'
        values: 94+0x120
      - series: 'cairn_disk_capacity_bytes{job="cairn",cluster="bad",instance="a",disk="1025",host="node1"}'
        values: 100+0x120
      - series: 'cairn_disk_capacity_bytes{job="cairn",cluster="bad",instance="b",disk="1025",host="node1"}'
        values: 100+0x120
      - series: 'cairn_disk_capacity_bytes{job="cairn",cluster="good",instance="c",disk="1025",host="node1"}'
        values: 100+0x120
    alert_rule_test:
      - {alertname: CairnChunkServerFull, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", disk: "1025", host: "node1"}
            exp_annotations:
              summary: "CS#1025 on node1 is at least 95% full."
              command: "cairn -c bad explain 1025"
  - name: CairnSpaceForecast
    interval: 1m
    input_series:
      - series: 'cairn_cluster_allocatable_bytes{job="cairn",cluster="bad",instance="a"}'
        values: 10000-1x120
      - series: 'cairn_cluster_allocatable_bytes{job="cairn",cluster="bad",instance="b"}'
        values: 10000-1x120
      - series: 'cairn_cluster_allocatable_bytes{job="cairn",cluster="good",instance="c"}'
        values: 30000-1x120
    alert_rule_test:
      - {alertname: CairnSpaceForecast, eval_time: 59m, exp_alerts: []}
      - alertname: CairnSpaceForecast
        eval_time: 62m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad"}
            exp_annotations:
              summary: "At the growth of the last day, the cluster will be full within 14 days."
              command: "cairn -c bad explain space-forecast"
  - name: CairnChunksDegraded
    interval: 1m
    input_series:
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="a",state="urgent"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="bad",instance="b",state="urgent"}'
        values: 3+0x120
      - series: 'cairn_cluster_chunks{job="cairn",cluster="good",instance="c",state="urgent"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnChunksDegraded, eval_time: 29m, exp_alerts: []}
      - alertname: CairnChunksDegraded
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad"}
            exp_annotations:
              summary: "Some chunks have fewer replicas than configured."
              command: "cairn -c bad explain chunks-degraded"
  - name: CairnReplicasDamaged
    interval: 1m
    input_series:
      - series: 'cairn_cluster_damaged_replicas{job="cairn",cluster="bad",instance="a"}'
        values: 1+0x120
      - series: 'cairn_cluster_damaged_replicas{job="cairn",cluster="bad",instance="b"}'
        values: 1+0x120
      - series: 'cairn_cluster_damaged_replicas{job="cairn",cluster="good",instance="c"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnReplicasDamaged, eval_time: 4m, exp_alerts: []}
      - alertname: CairnReplicasDamaged
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad"}
            exp_annotations:
              summary: "Replicas with corrupt blocks have not been replaced."
              command: "cairn -c bad explain replicas-damaged"
  - name: CairnHealthUnknown
    interval: 1m
    input_series:
      - series: 'cairn_cluster_health{job="cairn",cluster="bad",instance="a",state="unknown"}'
        values: 1+0x120
      - series: 'cairn_cluster_health{job="cairn",cluster="bad",instance="b",state="unknown"}'
        values: 1+0x120
      - series: 'cairn_cluster_health{job="cairn",cluster="good",instance="c",state="unknown"}'
        values: 0+0x120
    alert_rule_test:
      - {alertname: CairnHealthUnknown, eval_time: 1m, exp_alerts: []}
      - alertname: CairnHealthUnknown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: unknown, cluster: "bad"}
            exp_annotations:
              summary: "The health of the cluster is unknown."
              command: "cairn -c bad explain health-unknown"
  - name: CairnAllocationFailing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="allocation-failing",rule="allocation-failing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="allocation-failing",rule="allocation-failing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnAllocationFailing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnAllocationFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "allocation-failing"}
            exp_annotations:
              summary: "A new chunk could not be placed within the last 75 seconds."
              command: "cairn -c bad explain allocation-failing"
  - name: CairnHaResourceDown
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="ha-resource-down",rule="ha-resource-down",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="ha-resource-down",rule="ha-resource-down",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnHaResourceDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnHaResourceDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "ha-resource-down"}
            exp_annotations:
              summary: "An HA resource has failed too often, fits on no node, or cannot be stopped."
              command: "cairn -c bad explain ha-resource-down"
  - name: CairnHaResourceStray
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="ha-resource-stray",rule="ha-resource-stray",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="ha-resource-stray",rule="ha-resource-stray",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnHaResourceStray, eval_time: 0m, exp_alerts: []}
      - alertname: CairnHaResourceStray
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "ha-resource-stray"}
            exp_annotations:
              summary: "An HA resource runs on a node that is not to run it, or its unit is enabled."
              command: "cairn -c bad explain ha-resource-stray"
  - name: CairnHaLinkDown
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="ha-link-down",rule="ha-link-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="ha-link-down",rule="ha-link-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnHaLinkDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnHaLinkDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "ha-link-down"}
            exp_annotations:
              summary: "An interface for floating addresses has no link."
              command: "cairn -c bad explain ha-link-down"
  - name: CairnS3GatewayMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="s3-gateway-missing",rule="s3-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="s3-gateway-missing",rule="s3-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnS3GatewayMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnS3GatewayMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "s3-gateway-missing"}
            exp_annotations:
              summary: "The S3 store has buckets, and no gateway is running."
              command: "cairn -c bad explain s3-gateway-missing"
  - name: CairnIscsiGatewayMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="iscsi-gateway-missing",rule="iscsi-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="iscsi-gateway-missing",rule="iscsi-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnIscsiGatewayMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnIscsiGatewayMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "iscsi-gateway-missing"}
            exp_annotations:
              summary: "A started iSCSI target has no running gateway on its addresses."
              command: "cairn -c bad explain iscsi-gateway-missing"
  - name: CairnNvmeGatewayMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="nvme-gateway-missing",rule="nvme-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="nvme-gateway-missing",rule="nvme-gateway-missing",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnNvmeGatewayMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnNvmeGatewayMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "nvme-gateway-missing"}
            exp_annotations:
              summary: "An NVMe subsystem is started, and no gateway is running."
              command: "cairn -c bad explain nvme-gateway-missing"
  - name: CairnGatewayDown
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="gateway-down",rule="gateway-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="gateway-down",rule="gateway-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnGatewayDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnGatewayDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "gateway-down"}
            exp_annotations:
              summary: "An NFS server, or one of several iSCSI, NVMe/TCP or S3 gateways, is not running."
              command: "cairn -c bad explain gateway-down"
  - name: CairnCertificateExpiring
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="certificate-expiring",rule="certificate-expiring",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="certificate-expiring",rule="certificate-expiring",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnCertificateExpiring, eval_time: 0m, exp_alerts: []}
      - alertname: CairnCertificateExpiring
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "certificate-expiring"}
            exp_annotations:
              summary: "The certificate of a management, S3 or NBD server expires within 28 days."
              command: "cairn -c bad explain certificate-expiring"
  - name: CairnHaNodeDown
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="ha-node-down",rule="ha-node-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="ha-node-down",rule="ha-node-down",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnHaNodeDown, eval_time: 0m, exp_alerts: []}
      - alertname: CairnHaNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "ha-node-down"}
            exp_annotations:
              summary: "An HA node that is not drained has no running agent."
              command: "cairn -c bad explain ha-node-down"
  - name: CairnDriveFailing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="drive-failing",rule="drive-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="drive-failing",rule="drive-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnDriveFailing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDriveFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "drive-failing"}
            exp_annotations:
              summary: "A drive reports bad sectors, media errors or its own failure through SMART."
              command: "cairn -c bad explain drive-failing"
  - name: CairnDriveWorn
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="drive-worn",rule="drive-worn",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="drive-worn",rule="drive-worn",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnDriveWorn, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDriveWorn
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "drive-worn"}
            exp_annotations:
              summary: "An SSD has used 80% of its rated endurance."
              command: "cairn -c bad explain drive-worn"
  - name: CairnQuotaReached
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="quota-reached",rule="quota-reached",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="quota-reached",rule="quota-reached",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnQuotaReached, eval_time: 0m, exp_alerts: []}
      - alertname: CairnQuotaReached
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "quota-reached"}
            exp_annotations:
              summary: "90% of the capacity quota is used."
              command: "cairn -c bad explain quota-reached"
  - name: CairnProjectQuota
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="project-quota",rule="project-quota",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="project-quota",rule="project-quota",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnProjectQuota, eval_time: 0m, exp_alerts: []}
      - alertname: CairnProjectQuota
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "project-quota"}
            exp_annotations:
              summary: "A project uses 90% of its quota."
              command: "cairn -c bad explain project-quota"
  - name: CairnRepairStuck
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="repair-stuck",rule="repair-stuck",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="repair-stuck",rule="repair-stuck",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnRepairStuck, eval_time: 0m, exp_alerts: []}
      - alertname: CairnRepairStuck
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "repair-stuck"}
            exp_annotations:
              summary: "Chunks lack replicas, and there is no place to rebuild them."
              command: "cairn -c bad explain repair-stuck"
  - name: CairnRepairSpaceLow
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="repair-space-low",rule="repair-space-low",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="repair-space-low",rule="repair-space-low",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnRepairSpaceLow, eval_time: 0m, exp_alerts: []}
      - alertname: CairnRepairSpaceLow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "repair-space-low"}
            exp_annotations:
              summary: "The free space would not suffice to repair the loss of the largest failure domain."
              command: "cairn -c bad explain repair-space-low"
  - name: CairnPlacementUnmet
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="placement-unmet",rule="placement-unmet",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="placement-unmet",rule="placement-unmet",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnPlacementUnmet, eval_time: 0m, exp_alerts: []}
      - alertname: CairnPlacementUnmet
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "placement-unmet"}
            exp_annotations:
              summary: "The root directory or a volume needs more failure domains than the cluster has."
              command: "cairn -c bad explain placement-unmet"
  - name: CairnNoChunkServers
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="no-chunk-servers",rule="no-chunk-servers",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="no-chunk-servers",rule="no-chunk-servers",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnNoChunkServers, eval_time: 0m, exp_alerts: []}
      - alertname: CairnNoChunkServers
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "no-chunk-servers"}
            exp_annotations:
              summary: "The cluster has no chunk server."
              command: "cairn -c bad explain no-chunk-servers"
  - name: CairnChunkServerFlapping
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="chunk-server-flapping",rule="chunk-server-flapping",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="chunk-server-flapping",rule="chunk-server-flapping",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnChunkServerFlapping, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerFlapping
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "chunk-server-flapping"}
            exp_annotations:
              summary: "A chunk server keeps disconnecting and returning."
              command: "cairn -c bad explain chunk-server-flapping"
  - name: CairnChunkServerSlow
    interval: 1m
    input_series:
      - series: 'cairn_disk_probation{cluster="bad",instance="a",disk="1025",host="h",cause="slow"}'
        values: 0 1+0x5
      - series: 'cairn_disk_probation{cluster="good",instance="c",disk="1025",host="h",cause="slow"}'
        values: 0+0x6
    alert_rule_test:
      - {alertname: CairnChunkServerSlow, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerSlow
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", disk: "1025", host: "h"}
            exp_annotations:
              summary: "CS#1025 on h is slow, and on probation."
              command: "cairn -c bad explain 1025"
  - name: CairnMetadataServerLagging
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="metadata-server-lagging",rule="metadata-server-lagging",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="metadata-server-lagging",rule="metadata-server-lagging",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMetadataServerLagging, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataServerLagging
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "metadata-server-lagging"}
            exp_annotations:
              summary: "A metadata server responds, but is stale or resynchronizing."
              command: "cairn -c bad explain metadata-server-lagging"
  - name: CairnReplicationLate
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="replication-late",rule="replication-late",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="replication-late",rule="replication-late",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnReplicationLate, eval_time: 0m, exp_alerts: []}
      - alertname: CairnReplicationLate
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "replication-late"}
            exp_annotations:
              summary: "The newest recovery point of a volume is older than twice its interval and 10 seconds."
              command: "cairn -c bad explain replication-late"
  - name: CairnS3FeedLate
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="s3-feed-late",rule="s3-feed-late",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="s3-feed-late",rule="s3-feed-late",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnS3FeedLate, eval_time: 0m, exp_alerts: []}
      - alertname: CairnS3FeedLate
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "s3-feed-late"}
            exp_annotations:
              summary: "The replication or the events of a bucket are 15 minutes behind, or objects were refused."
              command: "cairn -c bad explain s3-feed-late"
  - name: CairnReplicationDiverged
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="replication-diverged",rule="replication-diverged",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="replication-diverged",rule="replication-diverged",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnReplicationDiverged, eval_time: 0m, exp_alerts: []}
      - alertname: CairnReplicationDiverged
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "replication-diverged"}
            exp_annotations:
              summary: "A volume is writable in two clusters after a forced failover."
              command: "cairn -c bad explain replication-diverged"
  - name: CairnMachineSplit
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="machine-split",rule="machine-split",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="machine-split",rule="machine-split",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMachineSplit, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMachineSplit
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "machine-split"}
            exp_annotations:
              summary: "Some disks of a virtual machine are writable in this cluster, and others in a peer."
              command: "cairn -c bad explain machine-split"
  - name: CairnMirrorDegraded
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="mirror-degraded",rule="mirror-degraded",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="mirror-degraded",rule="mirror-degraded",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMirrorDegraded, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMirrorDegraded
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "mirror-degraded"}
            exp_annotations:
              summary: "The two sides of a synchronously replicated volume are not connected."
              command: "cairn -c bad explain mirror-degraded"
  - name: CairnFailoverUnavailable
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="failover-unavailable",rule="failover-unavailable",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="failover-unavailable",rule="failover-unavailable",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnFailoverUnavailable, eval_time: 0m, exp_alerts: []}
      - alertname: CairnFailoverUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "failover-unavailable"}
            exp_annotations:
              summary: "A synchronously replicated volume has no witness, so it does not fail over by itself."
              command: "cairn -c bad explain failover-unavailable"
  - name: CairnPeerUnreachable
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="peer-unreachable",rule="peer-unreachable",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="peer-unreachable",rule="peer-unreachable",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnPeerUnreachable, eval_time: 0m, exp_alerts: []}
      - alertname: CairnPeerUnreachable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "peer-unreachable"}
            exp_annotations:
              summary: "The bridge cannot reach a peer."
              command: "cairn -c bad explain peer-unreachable"
  - name: CairnPolicyFailing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="policy-failing",rule="policy-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="policy-failing",rule="policy-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnPolicyFailing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnPolicyFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "policy-failing"}
            exp_annotations:
              summary: "The last run of a snapshot policy failed for a volume or a directory."
              command: "cairn -c bad explain policy-failing"
  - name: CairnBackupOverdue
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="backup-overdue",rule="backup-overdue",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="backup-overdue",rule="backup-overdue",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnBackupOverdue, eval_time: 0m, exp_alerts: []}
      - alertname: CairnBackupOverdue
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "backup-overdue"}
            exp_annotations:
              summary: "A scheduled backup is one period late, or another has waited for its target for an hour."
              command: "cairn -c bad explain backup-overdue"
  - name: CairnBackupFailed
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="backup-failed",rule="backup-failed",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="backup-failed",rule="backup-failed",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnBackupFailed, eval_time: 0m, exp_alerts: []}
      - alertname: CairnBackupFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "backup-failed"}
            exp_annotations:
              summary: "The last backup of a volume, directory or bucket failed, or its verification, or the deletion of old ones."
              command: "cairn -c bad explain backup-failed"
  - name: CairnProtectionMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="protection-missing",rule="protection-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="protection-missing",rule="protection-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnProtectionMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnProtectionMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "protection-missing"}
            exp_annotations:
              summary: "A policy's source has no whole backup, or the volumes of a replicated machine share no recovery point."
              command: "cairn -c bad explain protection-missing"
  - name: CairnDrainStalled
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="drain-stalled",rule="drain-stalled",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="drain-stalled",rule="drain-stalled",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnDrainStalled, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDrainStalled
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "drain-stalled"}
            exp_annotations:
              summary: "A chunk server is being removed, but no replica is being copied."
              command: "cairn -c bad explain drain-stalled"
  - name: CairnAgentMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="agent-missing",rule="agent-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="agent-missing",rule="agent-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnAgentMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnAgentMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "agent-missing"}
            exp_annotations:
              summary: "Jobs are waiting, and no agent is running."
              command: "cairn -c bad explain agent-missing"
  - name: CairnDutyFailing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="duty-failing",rule="duty-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="duty-failing",rule="duty-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnDutyFailing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnDutyFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "duty-failing"}
            exp_annotations:
              summary: "Background work of an agent, a gateway or another service has failed or stalled for 5 minutes."
              command: "cairn -c bad explain duty-failing"
  - name: CairnJobWaiting
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="job-waiting",rule="job-waiting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="job-waiting",rule="job-waiting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnJobWaiting, eval_time: 0m, exp_alerts: []}
      - alertname: CairnJobWaiting
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "job-waiting"}
            exp_annotations:
              summary: "A job cannot go on, as for lack of space."
              command: "cairn -c bad explain job-waiting"
  - name: CairnJobBacklog
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="job-backlog",rule="job-backlog",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="job-backlog",rule="job-backlog",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnJobBacklog, eval_time: 0m, exp_alerts: []}
      - alertname: CairnJobBacklog
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "job-backlog"}
            exp_annotations:
              summary: "20 or more jobs have waited for 10 minutes, without a break."
              command: "cairn -c bad explain job-backlog"
  - name: CairnChainLong
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="chain-long",rule="chain-long",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="chain-long",rule="chain-long",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnChainLong, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChainLong
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "chain-long"}
            exp_annotations:
              summary: "A volume or file has 800 of its 1,000 layers. Critical from 950."
              command: "cairn -c bad explain chain-long"
  - name: CairnArrivalWaiting
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="arrival-waiting",rule="arrival-waiting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="arrival-waiting",rule="arrival-waiting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnArrivalWaiting, eval_time: 0m, exp_alerts: []}
      - alertname: CairnArrivalWaiting
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "arrival-waiting"}
            exp_annotations:
              summary: "A volume does not arrive from its source, or that was given up."
              command: "cairn -c bad explain arrival-waiting"
  - name: CairnJobFailed
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="job-failed",rule="job-failed",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="job-failed",rule="job-failed",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnJobFailed, eval_time: 0m, exp_alerts: []}
      - alertname: CairnJobFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "job-failed"}
            exp_annotations:
              summary: "A job of the last 7 days has failed and was not retried."
              command: "cairn -c bad explain job-failed"
  - name: CairnIoWaiting
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="io-waiting",rule="io-waiting",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="io-waiting",rule="io-waiting",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnIoWaiting, eval_time: 0m, exp_alerts: []}
      - alertname: CairnIoWaiting
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "io-waiting"}
            exp_annotations:
              summary: "A read, write or flush of a client has waited for 30 seconds."
              command: "cairn -c bad explain io-waiting"
  - name: CairnNetworkFault
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="network-fault",rule="network-fault",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="network-fault",rule="network-fault",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnNetworkFault, eval_time: 0m, exp_alerts: []}
      - alertname: CairnNetworkFault
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "network-fault"}
            exp_annotations:
              summary: "The probes between two hosts keep failing."
              command: "cairn -c bad explain network-fault"
  - name: CairnNetworkPathLost
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="network-path-lost",rule="network-path-lost",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="network-path-lost",rule="network-path-lost",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnNetworkPathLost, eval_time: 0m, exp_alerts: []}
      - alertname: CairnNetworkPathLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "network-path-lost"}
            exp_annotations:
              summary: "A host with two networks reaches others over only one."
              command: "cairn -c bad explain network-path-lost"
  - name: CairnClockWrong
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="clock-wrong",rule="clock-wrong",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="clock-wrong",rule="clock-wrong",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnClockWrong, eval_time: 0m, exp_alerts: []}
      - alertname: CairnClockWrong
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "clock-wrong"}
            exp_annotations:
              summary: "The clock of a host is more than 3 minutes off."
              command: "cairn -c bad explain clock-wrong"
  - name: CairnClockStepped
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="clock-stepped",rule="clock-stepped",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="clock-stepped",rule="clock-stepped",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnClockStepped, eval_time: 0m, exp_alerts: []}
      - alertname: CairnClockStepped
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "clock-stepped"}
            exp_annotations:
              summary: "All clocks have stepped by more than a day, so nothing expires until the time is confirmed."
              command: "cairn -c bad explain clock-stepped"
  - name: CairnReplicasColocated
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="replicas-colocated",rule="replicas-colocated",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="replicas-colocated",rule="replicas-colocated",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnReplicasColocated, eval_time: 0m, exp_alerts: []}
      - alertname: CairnReplicasColocated
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "replicas-colocated"}
            exp_annotations:
              summary: "Some chunks have several replicas in one failure domain, as after a disk has moved to another host."
              command: "cairn -c bad explain replicas-colocated"
  - name: CairnFastReplicasMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="fast-replicas-missing",rule="fast-replicas-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="fast-replicas-missing",rule="fast-replicas-missing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnFastReplicasMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnFastReplicasMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "fast-replicas-missing"}
            exp_annotations:
              summary: "Some chunks of hybrid volumes lack a fast replica, and no server can take one."
              command: "cairn -c bad explain fast-replicas-missing"
  - name: CairnMetadataWritesLost
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="metadata-writes-lost",rule="metadata-writes-lost",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="metadata-writes-lost",rule="metadata-writes-lost",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMetadataWritesLost, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataWritesLost
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "metadata-writes-lost"}
            exp_annotations:
              summary: "A metadata server has lost acknowledged writes within the last 7 days."
              command: "cairn -c bad explain metadata-writes-lost"
  - name: CairnLogArchiveBehind
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="log-archive-behind",rule="log-archive-behind",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="log-archive-behind",rule="log-archive-behind",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnLogArchiveBehind, eval_time: 0m, exp_alerts: []}
      - alertname: CairnLogArchiveBehind
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "log-archive-behind"}
            exp_annotations:
              summary: "The log archive lacks changes of the metadata that are over 10 seconds old."
              command: "cairn -c bad explain log-archive-behind"
  - name: CairnRecoveryHold
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="recovery-hold",rule="recovery-hold",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="recovery-hold",rule="recovery-hold",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnRecoveryHold, eval_time: 0m, exp_alerts: []}
      - alertname: CairnRecoveryHold
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "recovery-hold"}
            exp_annotations:
              summary: "The hold that a metadata recovery sets is still in place."
              command: "cairn -c bad explain recovery-hold"
  - name: CairnUpgradeUnfinished
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="upgrade-unfinished",rule="upgrade-unfinished",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="upgrade-unfinished",rule="upgrade-unfinished",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnUpgradeUnfinished, eval_time: 0m, exp_alerts: []}
      - alertname: CairnUpgradeUnfinished
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "upgrade-unfinished"}
            exp_annotations:
              summary: "The metadata leader runs a newer release, and the upgrade is not finalized."
              command: "cairn -c bad explain upgrade-unfinished"
  - name: CairnUnsafeSetting
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="unsafe-setting",rule="unsafe-setting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="unsafe-setting",rule="unsafe-setting",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnUnsafeSetting, eval_time: 0m, exp_alerts: []}
      - alertname: CairnUnsafeSetting
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "unsafe-setting"}
            exp_annotations:
              summary: "A setting is unsafe, or the metadata has not been backed up for a day."
              command: "cairn -c bad explain unsafe-setting"
  - name: CairnChannelFailing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="channel-failing",rule="channel-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="channel-failing",rule="channel-failing",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnChannelFailing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChannelFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "channel-failing"}
            exp_annotations:
              summary: "Messages to a channel, or to one of its recipients, cannot be delivered."
              command: "cairn -c bad explain channel-failing"
  - name: CairnMetricsMissing
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="metrics-missing",rule="metrics-missing",severity="unknown"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="metrics-missing",rule="metrics-missing",severity="unknown"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="unknown"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMetricsMissing, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetricsMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: unknown, cluster: "bad", alert: "metrics-missing"}
            exp_annotations:
              summary: "A chunk server is in service, but reports no metrics while others do."
              command: "cairn -c bad explain metrics-missing"
  - name: CairnChunkServerFilling
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="chunk-server-full",rule="chunk-server-full",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="chunk-server-full",rule="chunk-server-full",severity="warning"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="warning"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnChunkServerFilling, eval_time: 0m, exp_alerts: []}
      - alertname: CairnChunkServerFilling
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, cluster: "bad", alert: "chunk-server-full"}
            exp_annotations:
              summary: "A chunk server is at least 80% full."
              command: "cairn -c bad explain chunk-server-full"
  - name: CairnMetadataDisksFull
    interval: 1m
    input_series:
      - series: 'cairn_alert_active{cluster="bad",instance="a",alert="metadata-disk-full",rule="metadata-disk-full",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="bad",instance="b",alert="metadata-disk-full",rule="metadata-disk-full",severity="critical"}'
        values: _ 1+0x5
      - series: 'cairn_alert_active{cluster="good",instance="c",alert="other",rule="other",severity="critical"}'
        values: _ 1+0x5
    alert_rule_test:
      - {alertname: CairnMetadataDisksFull, eval_time: 0m, exp_alerts: []}
      - alertname: CairnMetadataDisksFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, cluster: "bad", alert: "metadata-disk-full"}
            exp_annotations:
              summary: "No majority of the metadata servers has free space."
              command: "cairn -c bad explain metadata-disk-full"
