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
