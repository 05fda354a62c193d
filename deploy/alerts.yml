# Prometheus alerts for the metrics of the jobs of qd prometheus. Each alert says what is wrong and what to do. No
# alert fires because a process has just started. deploy/alerts.test.yml tests each alert.
#
# Two thresholds depend on your settings: that of QuarterdeckSnapshotOld on --archive-snapshot-every, and that of
# QuarterdeckArchiveBehind on --archive-interval-ms.
#
# Replicas export the diagnosis of qd status as quarterdeck_problems, and QuarterdeckProblem fires for each of its
# causes. A cause has a rule of its own if a replica cannot report it, or if agents or older releases have it too.
#
# Actions name only commands that the role quarterdeck:on-call may use. The manual has the repairs that need more.
groups:
  - name: quarterdeck-diagnosis
    rules:
      - alert: QuarterdeckProblem
        # One alert for each named object, and one more for a cause with problems that no series names. The last
        # term covers pods that are replaced too quickly for an alert of their own.
        expr: max by (cluster, cause, severity, kind, namespace, name) (quarterdeck_problem_objects)
          or max by (cluster, cause, severity) (quarterdeck_problems{
          cause!~"no_leader|states_differ|store_nearly_full|replica_slow|requests_refused|inbox_drops",
          cause!~"archive_behind|certificate_expires|certificate_refused|nodes_silent|link_down|manager_stalled"}
          unless quarterdeck_problems <= sum without (kind, namespace, name) (quarterdeck_problem_objects)) > 0
          or max by (cluster, cause, severity) (quarterdeck_problem_objects{kind="Pod"}
          and on (cluster, cause) quarterdeck_problem_objects offset 1m
          unless on (cluster, cause) (quarterdeck_problem_objects and on (cluster, cause, namespace, name) quarterdeck_problem_objects offset 1m))
        for: 1m
        # A new leader needs some seconds to examine nodes and pods.
        keep_firing_for: 30s
        annotations:
          summary: >-
            {{ if $labels.name }}{{ $labels.kind }} {{ with $labels.namespace }}{{ . }}/{{ end }}{{ $labels.name }} of the
            {{- else }}The{{ end }} cluster {{ $labels.cluster }} has the problem {{ $labels.cause }}.
          action: qd status and qd console show why, and how to solve it. qd timeline shows what has happened before. See docs/operating/troubleshooting.md

  - name: quarterdeck-control-plane
    rules:
      - alert: QuarterdeckNoMajority
        # Only voters count. A replica that is down cannot report its role, so its last report applies. After a day
        # without a report it counts as a voter, which can cause a false alarm but cannot hide a lost majority.
        # With an external etcd, its members vote, and one replica is enough. Only such a replica has etcd_requests_total.
        expr: max by (cluster) (avg by (cluster, job) (up{job=~"kube-apiserver|etcd"}
          unless on (cluster, instance) last_over_time(etcd_server_is_learner[1d]) == 1
          unless on (cluster, job) etcd_requests_total{job="kube-apiserver"}) <= 0.5)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: At least half of the voting control-plane replicas or etcd members of {{ $labels.cluster }} are down, and nothing can be written.
          action: Do not reboot a survivor. Start the others again with their data directories. See docs/operating/disasters.md#the-majority-is-lost
      - alert: QuarterdeckNoReplicaFound
        # Replicas list the targets, so a Prometheus that starts while all of them are down has none.
        expr: absent_over_time(up{job="kube-apiserver"}[1m])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus finds no control-plane replica of {{ or $externalLabels.cluster "the cluster" }}, so all of them may be down.
          action: qd status shows whether any answers. If one does, repair the service discovery of Prometheus. See docs/operating/disasters.md#the-majority-is-lost
      - alert: QuarterdeckReplicaDown
        expr: up{job="kube-apiserver"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The control-plane replica at {{ $labels.instance }} does not answer.
          action: Start it again with its data directory. If its data is lost, qd status shows how it joins again. See docs/operating/disasters.md#one-machine-is-lost
      - alert: QuarterdeckLinkDown
        # A replica cannot tell a cut link from a dead peer. So the peer must report too.
        expr: quarterdeck_peer_connected == 0
          and on (cluster, peer) label_replace(max by (cluster, member) (quarterdeck_peer_connected), "peer", "$1", "member", "(.+)")
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The control-plane replicas {{ $labels.member }} and {{ $labels.peer }} run, but have no link.
          action: qd status shows why. Check the network and the firewalls between them. See docs/operating/troubleshooting.md
      - alert: QuarterdeckNoLeader
        expr: etcd_server_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The control-plane replica at {{ $labels.instance }} knows no leader, and answers neither writes nor linearizable reads.
          action: qd status names what keeps it from the others. See docs/operating/disasters.md#the-majority-is-lost
      - alert: QuarterdeckStatesDiffer
        expr: increase(quarterdeck_integrity_differences_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: Control-plane replicas of {{ $labels.cluster }} had different states at one entry of the log.
          action: The odd one has stopped. Let it join again from its machine, and keep its old data for a report. See docs/operating/disasters.md#one-machine-is-lost
      - alert: QuarterdeckManagerStalled
        expr: increase(quarterdeck_manager_stalls_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A manager of {{ $labels.cluster }} did no work, and {{ $labels.instance }} had to replace it.
          action: Controllers and scheduler work again. If this repeats, report it with that replica's log (event=manager_stalled). See docs/operating/troubleshooting.md
      - alert: QuarterdeckDiskRefuses
        expr: quarterdeck_disk_failed == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: The control-plane replica at {{ $labels.instance }} is closed because its disk refuses writes.
          action: Its /readyz says why. Once the disk takes writes again it opens by itself. See docs/operating/troubleshooting.md
      - alert: QuarterdeckStoreNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * etcd_server_quota_backend_bytes and etcd_server_quota_backend_bytes > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The store at {{ $labels.instance }} has more than 80 % of its quota. Once it is full, writes are refused.
          action: Give the control-plane replicas a larger --quota-backend-bytes, or delete keys that nobody needs and compact. See docs/operating/disasters.md#the-store-is-full
      - alert: QuarterdeckClockOff
        expr: abs(quarterdeck_peer_clock_difference_seconds) > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clocks of {{ $labels.peer }} and of {{ $labels.instance }} are {{ $value | humanizeDuration }} apart.
          action: Set the wrong one (timedatectl set-ntp true). Certificates and restores by time go by it. See docs/operating/troubleshooting.md
      - alert: QuarterdeckLoopSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(quarterdeck_loop_lag_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} answers late, and near the election timeout it loses the leader.
          action: Give its machine more processor time, or ask less of it. See docs/operating/troubleshooting.md#slow-requests
      - alert: QuarterdeckRequestsRefused
        expr: sum by (cluster, flow_schema) (rate(apiserver_flowcontrol_rejected_requests_total{reason!="cancelled"}[5m])) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Control-plane replicas of {{ $labels.cluster }} refuse requests of the FlowSchema {{ $labels.flow_schema }}.
          action: qd status names the caller. Stop that program, or give it a FlowSchema with more room. See docs/operating/troubleshooting.md#noisy-programs
      - alert: QuarterdeckInboxDrops
        expr: rate(quarterdeck_raft_inbox_dropped_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The control-plane replica at {{ $labels.instance }} cannot keep up with what its peers send.
          action: Look at its processor and its disk. See docs/operating/troubleshooting.md#slow-requests

  - name: quarterdeck-backups
    rules:
      - alert: QuarterdeckArchiveBehind
        expr: max by (cluster, survives) (quarterdeck_data_at_risk_seconds{part="objects", survives!="nothing"}) > 60
        for: 1m
        # The series is absent during an election.
        keep_firing_for: 30s
        labels: {severity: critical}
        annotations:
          summary: >-
            Losing all {{ if eq $labels.survives "machines" }}machines{{ else }}data directories{{ end }} of {{ $labels.cluster }}
            now would lose {{ if gt $value 1e12 }}an unknown period{{ else }}the last {{ $value | humanizeDuration }}{{ end }}
            of changes to objects.
          action: qd status and qd backup status say why the copy takes no writes. See docs/operating/monitoring.md#data-at-risk
      - alert: QuarterdeckLeaderDoesNotArchive
        expr: quarterdeck_data_at_risk_seconds{survives="nothing"} and on (cluster) quarterdeck_archive_shared == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Nothing is archived while the control-plane replica at {{ $labels.instance }} leads.
          action: It was started without --archive, which others have. Restart it with the same flag. See docs/operating/backup.md#snapshots-and-archives
      - alert: QuarterdeckArchiveGap
        expr: increase(quarterdeck_archive_gaps_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Some states of {{ $labels.cluster }} are in no archive and cannot be restored.
          action: What came after is archived again. The leader's log has the place (event=archive-gap). See docs/operating/backup.md#snapshots-and-archives
      - alert: QuarterdeckSnapshotOld
        # A time in the future says nothing about the age, so it must not hide the others.
        expr: min by (cluster) (abs(time() - (quarterdeck_backup_last_success_timestamp_seconds > 0))) > 1800
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The newest snapshot of {{ $labels.cluster }} is {{ $value | humanizeDuration }} old, or a clock is wrong.
          action: The control-plane replicas' logs say why none was saved (event=backup-failed). See docs/operating/backup.md#snapshots-and-archives
      - alert: QuarterdeckNoSnapshot
        expr: max by (cluster) (quarterdeck_backup_last_success_timestamp_seconds) == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: No snapshot of {{ $labels.cluster }} was ever saved.
          action: The control-plane replicas' logs say why (event=backup-failed). See docs/operating/backup.md#snapshots-and-archives

  - name: quarterdeck-nodes-and-certificates
    rules:
      - alert: QuarterdeckCertificateExpires
        expr: quarterdeck_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A certificate of {{ $labels.instance }} ({{ $labels.certificate }}) ends in {{ $value | humanizeDuration }}.
          action: Renew it on that machine; running processes take the new one up. See docs/operating/access.md#certificates
      - alert: QuarterdeckCertificateNotTaken
        expr: quarterdeck_certificate_files_refused == 1
        labels: {severity: warning}
        annotations:
          summary: The process at {{ $labels.instance }} does not take its changed certificate files up.
          action: Its log says what is wrong with them. It goes on with the old ones until those end. See docs/operating/access.md#certificates
      - alert: QuarterdeckNodesSilent
        expr: quarterdeck_node_eviction_brake == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: So many nodes of {{ $labels.cluster }} are silent at once that no pod is evicted.
          action: Look at the network between nodes and control-plane replicas. See docs/operating/nodes.md#when-a-node-fails
      - alert: QuarterdeckServiceRefuses
        expr: sum by (instance) (rate(quarterdeck_proxy_connections_failed_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Connections to Services through {{ $labels.instance }} find no endpoint that takes them.
          action: qd get pods shows which are not ready. See docs/operating/services.md

  - name: quarterdeck-applications
    rules:
      - alert: QuarterdeckVolumeNearlyFull
        expr: min by (cluster, namespace, persistentvolumeclaim)
          (kubelet_volume_stats_available_bytes / kubelet_volume_stats_capacity_bytes) < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of the claim {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has {{ $value | humanizePercentage }} free.
          action: Free space on the node or server of the volume. Other volumes there may have filled it. See docs/operating/sizing.md#what-pods-cannot-take
      - alert: QuarterdeckIngressFails
        expr: sum by (cluster, namespace, ingress) (rate(quarterdeck_ingress_requests_total{code=~"5.."}[5m]))
          / sum by (cluster, namespace, ingress) (rate(quarterdeck_ingress_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the Ingress {{ $labels.namespace }}/{{ $labels.ingress }} fail."
          action: qd get pods shows which pods are not ready, and qd logs shows their errors. See docs/operating/ingress.md#when-a-pod-or-machine-fails
