# Prometheus alert rules for Cairn. They expect the job `cairn` and the target label `cluster`, as in prometheus.yml.
# Every management instance exports the same series, so the rules aggregate over instances.
# The comment above a rule names the built-in rule that it covers.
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
      # metadata-unavailable
      - alert: CairnMetadataUnavailable
        expr: max by (cluster) (cairn_cluster_reachable) == 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "The metadata servers do not answer."
          command: "cairn -c {{ $labels.cluster }} explain"
      # data-lost
      - alert: CairnDataLost
        expr: max by (cluster) (cairn_damaged_volumes) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Volumes, files or objects have ranges that no reachable replica can read."
          command: "cairn -c {{ $labels.cluster }} damage list"
      # chunks-offline
      - alert: CairnChunksOffline
        expr: max by (cluster) (cairn_cluster_chunks{state="offline"}) > 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "Some chunks have no reachable replica, so their reads and writes wait."
          command: "cairn -c {{ $labels.cluster }} explain chunks-offline"
      # writes-blocked
      - alert: CairnWritesBlocked
        expr: max by (cluster) (cairn_cluster_chunks{state="blocked"}) > 0
        for: 1m
        labels: {severity: super_critical}
        annotations:
          summary: "Some chunks have fewer replicas than the minimum, so their writes wait."
          command: "cairn -c {{ $labels.cluster }} explain writes-blocked"
      # io-latency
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
      # repair-suspended
      - alert: CairnRepairSuspended
        expr: max by (cluster) (cairn_cluster_repair_suspended) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Automatic repair is suspended because too many servers are offline."
          command: "cairn -c {{ $labels.cluster }} explain repair-suspended"
      # chunk-server-down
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
      # disk-errors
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
      # disk-slow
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
      # rebuild-slow
      - alert: CairnRebuildSlow
        expr: max by (cluster, disk, host) (cairn_disk_rebuild_seconds) > 2 * 86400
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Rebuilding from CS#{{ $labels.disk }} on {{ $labels.host }} would take more than two days."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      # metadata-server-down
      - alert: CairnMetadataServerDown
        expr: max by (cluster, mds, address) (cairn_mds_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "MDS#{{ $labels.mds }} at {{ $labels.address }} is down."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.mds }}"
      # metadata-disk-full
      - alert: CairnMetadataDiskFull
        expr: max by (cluster, mds, address) (cairn_mds_low_space) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "MDS#{{ $labels.mds }} at {{ $labels.address }} is low on disk space."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.mds }}"
      # cluster-full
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
      # chunk-server-full
      - alert: CairnChunkServerFull
        expr: max by (cluster, disk, host) (cairn_disk_used_bytes / cairn_disk_capacity_bytes) >= 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} is at least 95% full."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      # space-forecast
      - alert: CairnSpaceForecast
        expr: max by (cluster) (predict_linear(cairn_cluster_allocatable_bytes[1d], 14 * 86400)) < 0
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "At the growth of the last day, the cluster will be full within 14 days."
          command: "cairn -c {{ $labels.cluster }} explain space-forecast"
      # chunks-degraded
      - alert: CairnChunksDegraded
        expr: max by (cluster) (cairn_cluster_chunks{state=~"degraded|urgent"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Some chunks have fewer replicas than configured."
          command: "cairn -c {{ $labels.cluster }} explain chunks-degraded"
      # replicas-damaged
      - alert: CairnReplicasDamaged
        expr: max by (cluster) (cairn_cluster_damaged_replicas) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replicas with corrupt blocks have not been replaced."
          command: "cairn -c {{ $labels.cluster }} explain replicas-damaged"
      # health-unknown
      - alert: CairnHealthUnknown
        expr: max by (cluster) (cairn_cluster_health{state="unknown"}) == 1
        for: 2m
        labels: {severity: unknown}
        annotations:
          summary: "The health of the cluster is unknown."
          command: "cairn -c {{ $labels.cluster }} explain health-unknown"
  # These follow the built-in alerts, so they have their hold times and their severities.
  - name: cairn-built-in
    rules:
      # allocation-failing
      - alert: CairnAllocationFailing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="allocation-failing"})
        annotations:
          summary: "A new chunk could not be placed within the last 75 seconds."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # ha-resource-down
      - alert: CairnHaResourceDown
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="ha-resource-down"})
        annotations:
          summary: "An HA resource has failed too often, fits on no node, or cannot be stopped."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # ha-resource-stray
      - alert: CairnHaResourceStray
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="ha-resource-stray"})
        annotations:
          summary: "An HA resource runs on a node that is not to run it, or its unit is enabled."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # ha-link-down
      - alert: CairnHaLinkDown
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="ha-link-down"})
        annotations:
          summary: "An interface for floating addresses has no link."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # s3-gateway-missing
      - alert: CairnS3GatewayMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="s3-gateway-missing"})
        annotations:
          summary: "The S3 store has buckets, and no gateway is running."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # iscsi-gateway-missing
      - alert: CairnIscsiGatewayMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="iscsi-gateway-missing"})
        annotations:
          summary: "A started iSCSI target has no running gateway on its addresses."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # nvme-gateway-missing
      - alert: CairnNvmeGatewayMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="nvme-gateway-missing"})
        annotations:
          summary: "An NVMe subsystem is started, and no gateway is running."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # gateway-down
      - alert: CairnGatewayDown
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="gateway-down"})
        annotations:
          summary: "An NFS server, or one of several iSCSI, NVMe/TCP or S3 gateways, is not running."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # certificate-expiring
      - alert: CairnCertificateExpiring
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="certificate-expiring"})
        annotations:
          summary: "The certificate of a management, S3 or NBD server expires within 28 days."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # ha-node-down
      - alert: CairnHaNodeDown
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="ha-node-down"})
        annotations:
          summary: "An HA node that is not drained has no running agent."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # drive-failing
      - alert: CairnDriveFailing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="drive-failing"})
        annotations:
          summary: "A drive reports bad sectors, media errors or its own failure through SMART."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # drive-worn
      - alert: CairnDriveWorn
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="drive-worn"})
        annotations:
          summary: "An SSD has used 80% of its rated endurance."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # quota-reached
      - alert: CairnQuotaReached
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="quota-reached"})
        annotations:
          summary: "90% of the capacity quota is used."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # project-quota
      - alert: CairnProjectQuota
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="project-quota"})
        annotations:
          summary: "A project uses 90% of its quota."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # repair-stuck
      - alert: CairnRepairStuck
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="repair-stuck"})
        annotations:
          summary: "Chunks lack replicas, and there is no place to rebuild them."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # repair-space-low
      - alert: CairnRepairSpaceLow
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="repair-space-low"})
        annotations:
          summary: "The free space would not suffice to repair the loss of the largest failure domain."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # placement-unmet
      - alert: CairnPlacementUnmet
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="placement-unmet"})
        annotations:
          summary: "The root directory or a volume needs more failure domains than the cluster has."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # no-chunk-servers
      - alert: CairnNoChunkServers
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="no-chunk-servers"})
        annotations:
          summary: "The cluster has no chunk server."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # chunk-server-flapping
      - alert: CairnChunkServerFlapping
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="chunk-server-flapping"})
        annotations:
          summary: "A chunk server keeps disconnecting and returning."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # chunk-server-slow
      - alert: CairnChunkServerSlow
        expr: max by (cluster, disk, host) (cairn_disk_probation{cause="slow"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "CS#{{ $labels.disk }} on {{ $labels.host }} is slow, and on probation."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.disk }}"
      # metadata-server-lagging
      - alert: CairnMetadataServerLagging
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="metadata-server-lagging"})
        annotations:
          summary: "A metadata server responds, but is stale or resynchronizing."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # replication-late
      - alert: CairnReplicationLate
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="replication-late"})
        annotations:
          summary: "The newest recovery point of a volume is older than twice its interval and 10 seconds."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # s3-feed-late
      - alert: CairnS3FeedLate
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="s3-feed-late"})
        annotations:
          summary: "The replication or the events of a bucket are 15 minutes behind, or objects were refused."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # replication-diverged
      - alert: CairnReplicationDiverged
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="replication-diverged"})
        annotations:
          summary: "A volume is writable in two clusters after a forced failover."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # machine-split
      - alert: CairnMachineSplit
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="machine-split"})
        annotations:
          summary: "Some disks of a virtual machine are writable in this cluster, and others in a peer."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # mirror-degraded
      - alert: CairnMirrorDegraded
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="mirror-degraded"})
        annotations:
          summary: "The two sides of a synchronously replicated volume are not connected."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # failover-unavailable
      - alert: CairnFailoverUnavailable
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="failover-unavailable"})
        annotations:
          summary: "A synchronously replicated volume has no witness, so it does not fail over by itself."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # peer-unreachable
      - alert: CairnPeerUnreachable
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="peer-unreachable"})
        annotations:
          summary: "The bridge cannot reach a peer."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # policy-failing
      - alert: CairnPolicyFailing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="policy-failing"})
        annotations:
          summary: "The last run of a snapshot policy failed for a volume or a directory."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # backup-overdue
      - alert: CairnBackupOverdue
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="backup-overdue"})
        annotations:
          summary: "A scheduled backup is one period late, or another has waited for its target for an hour."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # backup-failed
      - alert: CairnBackupFailed
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="backup-failed"})
        annotations:
          summary: "The last backup of a volume, directory or bucket failed, or its verification, or the deletion of old ones."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # protection-missing
      - alert: CairnProtectionMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="protection-missing"})
        annotations:
          summary: "A policy's source has no whole backup, or the volumes of a replicated machine share no recovery point."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # drain-stalled
      - alert: CairnDrainStalled
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="drain-stalled"})
        annotations:
          summary: "A chunk server is being removed, but no replica is being copied."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # agent-missing
      - alert: CairnAgentMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="agent-missing"})
        annotations:
          summary: "Jobs are waiting, and no agent is running."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # duty-failing
      - alert: CairnDutyFailing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="duty-failing"})
        annotations:
          summary: "Background work of an agent, a gateway or another service has failed or stalled for 5 minutes."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # job-waiting
      - alert: CairnJobWaiting
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="job-waiting"})
        annotations:
          summary: "A job cannot go on, as for lack of space."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # job-backlog
      - alert: CairnJobBacklog
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="job-backlog"})
        annotations:
          summary: "20 or more jobs have waited for 10 minutes, without a break."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # chain-long
      - alert: CairnChainLong
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="chain-long"})
        annotations:
          summary: "A volume or file has 800 of its 1,000 layers. Critical from 950."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # arrival-waiting
      - alert: CairnArrivalWaiting
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="arrival-waiting"})
        annotations:
          summary: "A volume does not arrive from its source, or that was given up."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # job-failed
      - alert: CairnJobFailed
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="job-failed"})
        annotations:
          summary: "A job of the last 7 days has failed and was not retried."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # io-waiting
      - alert: CairnIoWaiting
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="io-waiting"})
        annotations:
          summary: "A read, write or flush of a client has waited for 30 seconds."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # network-fault
      - alert: CairnNetworkFault
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="network-fault"})
        annotations:
          summary: "The probes between two hosts keep failing."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # network-path-lost
      - alert: CairnNetworkPathLost
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="network-path-lost"})
        annotations:
          summary: "A host with two networks reaches others over only one."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # clock-wrong
      - alert: CairnClockWrong
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="clock-wrong"})
        annotations:
          summary: "The clock of a host is more than 3 minutes off."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # clock-stepped
      - alert: CairnClockStepped
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="clock-stepped"})
        annotations:
          summary: "All clocks have stepped by more than a day, so nothing expires until the time is confirmed."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # replicas-colocated
      - alert: CairnReplicasColocated
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="replicas-colocated"})
        annotations:
          summary: "Some chunks have several replicas in one failure domain, as after a disk has moved to another host."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # fast-replicas-missing
      - alert: CairnFastReplicasMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="fast-replicas-missing"})
        annotations:
          summary: "Some chunks of hybrid volumes lack a fast replica, and no server can take one."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # metadata-writes-lost
      - alert: CairnMetadataWritesLost
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="metadata-writes-lost"})
        annotations:
          summary: "A metadata server has lost acknowledged writes within the last 7 days."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # log-archive-behind
      - alert: CairnLogArchiveBehind
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="log-archive-behind"})
        annotations:
          summary: "The log archive lacks changes of the metadata that are over 10 seconds old."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # recovery-hold
      - alert: CairnRecoveryHold
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="recovery-hold"})
        annotations:
          summary: "The hold that a metadata recovery sets is still in place."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # upgrade-unfinished
      - alert: CairnUpgradeUnfinished
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="upgrade-unfinished"})
        annotations:
          summary: "The metadata leader runs a newer release, and the upgrade is not finalized."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # unsafe-setting
      - alert: CairnUnsafeSetting
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="unsafe-setting"})
        annotations:
          summary: "A setting is unsafe, or the metadata has not been backed up for a day."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # channel-failing
      - alert: CairnChannelFailing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="channel-failing"})
        annotations:
          summary: "Messages to a channel, or to one of its recipients, cannot be delivered."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # metrics-missing
      - alert: CairnMetricsMissing
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="metrics-missing"})
        annotations:
          summary: "A chunk server is in service, but reports no metrics while others do."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # chunk-server-full
      - alert: CairnChunkServerFilling
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="chunk-server-full",severity="warning"})
        annotations:
          summary: "A chunk server is at least 80% full."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
      # metadata-disk-full
      - alert: CairnMetadataDisksFull
        expr: max by (cluster, alert, severity, subject, host) (cairn_alert_active{rule="metadata-disk-full",severity="critical"})
        annotations:
          summary: "No majority of the metadata servers has free space."
          command: "cairn -c {{ $labels.cluster }} explain {{ $labels.alert }}"
