# Tests that each alert in alerts.yml fires when it should, and that no alert fires after a normal start.
# Run them with: promtool test rules deploy/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: after two hours three replicas are started; the first one leads and archives
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '_x480 0 0 1x80'}
      - {series: 'etcd_server_has_leader{cluster="c",instance="r1"}', values: '_x480 _ 0 1x80'}
      - {series: 'etcd_server_is_leader{cluster="c",instance="r1"}', values: '_x480 _ 0 1x80'}
      - {series: 'quarterdeck_integrity_differences_total{cluster="c",instance="r1"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_disk_failed{cluster="c",instance="r1"}', values: '_x480 _ 0x81'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{cluster="c",instance="r1"}', values: '_x480 _ 1e6x81'}
      - {series: 'etcd_server_quota_backend_bytes{cluster="c",instance="r1"}', values: '_x480 _ 2e9x81'}
      - {series: 'quarterdeck_archive_shared{cluster="c",instance="r1"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="c",instance="r1",part="objects",survives="machines"}', values: '_x480 _ Inf 0.4x80'}
      - {series: 'quarterdeck_archive_gaps_total{cluster="c",instance="r1"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r1"}', values: '_x480 _ 0 0 0 0 7000x77'}
      - {series: 'quarterdeck_certificate_expiry_timestamp_seconds{cluster="c",instance="r1",certificate="leaf"}', values: '_x480 _ 3e7x81'}
      - {series: 'quarterdeck_certificate_reloads_total{cluster="c",instance="r1",result="taken"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_node_eviction_brake{cluster="c",instance="r1"}', values: '_x480 _ 1 1 0x79'}
      - {series: 'quarterdeck_raft_inbox_dropped_total{cluster="c",instance="r1"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="0.1"}', values: '_x480 _ 0 70+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="1"}', values: '_x480 _ 5 75+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="+Inf"}', values: '_x480 _ 5 75+75x79'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '_x480 0 0 1x80'}
      - {series: 'etcd_server_has_leader{cluster="c",instance="r2"}', values: '_x480 _ 0 1x80'}
      - {series: 'etcd_server_is_leader{cluster="c",instance="r2"}', values: '_x480 _ 0 0x80'}
      - {series: 'quarterdeck_integrity_differences_total{cluster="c",instance="r2"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_disk_failed{cluster="c",instance="r2"}', values: '_x480 _ 0x81'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{cluster="c",instance="r2"}', values: '_x480 _ 1e6x81'}
      - {series: 'etcd_server_quota_backend_bytes{cluster="c",instance="r2"}', values: '_x480 _ 2e9x81'}
      - {series: 'quarterdeck_archive_shared{cluster="c",instance="r2"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_archive_gaps_total{cluster="c",instance="r2"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r2"}', values: '_x480 _ 0 0 0 0 7000x77'}
      - {series: 'quarterdeck_certificate_expiry_timestamp_seconds{cluster="c",instance="r2",certificate="leaf"}', values: '_x480 _ 3e7x81'}
      - {series: 'quarterdeck_certificate_reloads_total{cluster="c",instance="r2",result="taken"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_node_eviction_brake{cluster="c",instance="r2"}', values: '_x480 _ 1 1 0x79'}
      - {series: 'quarterdeck_raft_inbox_dropped_total{cluster="c",instance="r2"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r2",le="0.1"}', values: '_x480 _ 0 70+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r2",le="1"}', values: '_x480 _ 5 75+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r2",le="+Inf"}', values: '_x480 _ 5 75+75x79'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '_x480 0 0 1x80'}
      - {series: 'etcd_server_has_leader{cluster="c",instance="r3"}', values: '_x480 _ 0 1x80'}
      - {series: 'etcd_server_is_leader{cluster="c",instance="r3"}', values: '_x480 _ 0 0x80'}
      - {series: 'quarterdeck_integrity_differences_total{cluster="c",instance="r3"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_disk_failed{cluster="c",instance="r3"}', values: '_x480 _ 0x81'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{cluster="c",instance="r3"}', values: '_x480 _ 1e6x81'}
      - {series: 'etcd_server_quota_backend_bytes{cluster="c",instance="r3"}', values: '_x480 _ 2e9x81'}
      - {series: 'quarterdeck_archive_shared{cluster="c",instance="r3"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_archive_gaps_total{cluster="c",instance="r3"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r3"}', values: '_x480 _ 0 0 0 0 7000x77'}
      - {series: 'quarterdeck_certificate_expiry_timestamp_seconds{cluster="c",instance="r3",certificate="leaf"}', values: '_x480 _ 3e7x81'}
      - {series: 'quarterdeck_certificate_reloads_total{cluster="c",instance="r3",result="taken"}', values: '_x480 _ 1x81'}
      - {series: 'quarterdeck_node_eviction_brake{cluster="c",instance="r3"}', values: '_x480 _ 1 1 0x79'}
      - {series: 'quarterdeck_raft_inbox_dropped_total{cluster="c",instance="r3"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r3",le="0.1"}', values: '_x480 _ 0 70+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r3",le="1"}', values: '_x480 _ 5 75+75x79'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r3",le="+Inf"}', values: '_x480 _ 5 75+75x79'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h1m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h2m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h5m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h15m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 2h20m, exp_samples: []}

  - name: QuarterdeckNoMajority
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '0x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '0x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoMajority"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]

  - name: two of three voters are down, and two non-voting replicas run
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '1 0x19'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '1 0x19'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="n1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="n2"}', values: '1x20'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r1"}', values: '0x20'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r2"}', values: '0 stale'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r3"}', values: '0 stale'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="n1"}', values: '1x20'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="n2"}', values: '1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoMajority"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]

  - name: one of three voters and two non-voting replicas have been down for an hour
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x240'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '1x240'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '1 0x239'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="n1"}', values: '1 0x239'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="n2"}', values: '1 0x239'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r1"}', values: '0x240'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r2"}', values: '0x240'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r3"}', values: '0 stale'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="n1"}', values: '1 stale'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="n2"}', values: '1 stale'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoMajority"})
        eval_time: 1h
        exp_samples: []

  - name: a learner is promoted, and then one of the two voters is down
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '1 1 0x18'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r1"}', values: '0x20'}
      - {series: 'etcd_server_is_learner{cluster="c",instance="r2"}', values: '1 0 stale'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoMajority"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: all replicas are down
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '0x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '0x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '0x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoMajority"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]

  - name: with an external etcd, two of three replicas are down
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '0x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '0x20'}
      - {series: 'etcd_requests_total{job="kube-apiserver",cluster="c",instance="r1",operation="Range"}', values: '1+1x20'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="QuarterdeckReplicaDown"}', value: 2}]

  - name: two of three members of an external etcd are down
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'etcd_requests_total{job="kube-apiserver",cluster="c",instance="r1",operation="Range"}', values: '1+1x20'}
      - {series: 'up{job="etcd",cluster="c",instance="e1"}', values: '1x20'}
      - {series: 'up{job="etcd",cluster="c",instance="e2"}', values: '1 0x19'}
      - {series: 'up{job="etcd",cluster="c",instance="e3"}', values: '1 0x19'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="QuarterdeckNoMajority"}', value: 1}]

  - name: QuarterdeckProblem
    interval: 15s
    input_series:
      - {series: 'quarterdeck_problems{cluster="c",instance="r1",cause="pod_network",severity="warning"}', values: '2x20'}
      - {series: 'quarterdeck_problems{cluster="c",instance="r2",cause="pod_network",severity="warning"}', values: '2x20'}
      - {series: 'quarterdeck_problems{cluster="c",instance="r1",cause="learner",severity="warning"}', values: '1 1 stale'}
      - {series: 'quarterdeck_problems{cluster="c",instance="r1",cause="archive_behind",severity="warning"}', values: '1x20'}
    promql_expr_test:
      - expr: count by (cause, severity) (ALERTS{alertstate="firing", alertname="QuarterdeckProblem"})
        eval_time: 2m
        exp_samples: [{labels: '{cause="pod_network",severity="warning"}', value: 1}]

  - name: each named object has an alert, and the problems without a name share one
    interval: 15s
    input_series:
      - {series: 'quarterdeck_problems{cluster="c",instance="r1",cause="pod_crashing",severity="warning"}', values: '1x7 2x8 3x10'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_crashing",severity="warning",kind="Pod",namespace="a",name="web"}', values: '1x30'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_crashing",severity="warning",kind="Pod",namespace="b",name="web"}', values: '_x8 1x22'}
    promql_expr_test:
      - expr: count by (namespace) (ALERTS{alertname="QuarterdeckProblem"})
        eval_time: 90s
        exp_samples: [{labels: '{namespace="a"}', value: 1}]
      - expr: count by (namespace) (ALERTS{alertname="QuarterdeckProblem"})
        eval_time: 4m
        exp_samples: [{labels: '{namespace="a"}', value: 1}, {labels: '{namespace="b"}', value: 1}]
    alert_rule_test:
      - alertname: QuarterdeckProblem
        eval_time: 6m
        exp_alerts:
          - exp_labels: {cluster: c, cause: pod_crashing, severity: warning, kind: Pod, namespace: a, name: web}
            exp_annotations:
              summary: Pod a/web of the cluster c has the problem pod_crashing.
              action: &problem qd status and qd console show why, and how to solve it. qd timeline shows what has happened before. See docs/operating/troubleshooting.md
          - exp_labels: {cluster: c, cause: pod_crashing, severity: warning, kind: Pod, namespace: b, name: web}
            exp_annotations: {summary: Pod b/web of the cluster c has the problem pod_crashing., action: *problem}
          - exp_labels: {cluster: c, cause: pod_crashing, severity: warning}
            exp_annotations: {summary: The cluster c has the problem pod_crashing., action: *problem}

  - name: a lasting problem raises an alert although each of its pods is replaced within a minute
    interval: 15s
    input_series:
      - {series: 'quarterdeck_problems{cluster="c",instance="r1",cause="pod_image",severity="warning"}', values: '1x11'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_image",severity="warning",kind="Pod",namespace="a",name="job-0"}', values: '1x2 stale'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_image",severity="warning",kind="Pod",namespace="a",name="job-1"}', values: '_x3 1x2 stale'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_image",severity="warning",kind="Pod",namespace="a",name="job-2"}', values: '_x6 1x2 stale'}
      - {series: 'quarterdeck_problem_objects{cluster="c",instance="r1",cause="pod_image",severity="warning",kind="Pod",namespace="a",name="job-3"}', values: '_x9 1x2 stale'}
    alert_rule_test:
      - alertname: QuarterdeckProblem
        eval_time: 150s
        exp_alerts:
          - exp_labels: {cluster: c, cause: pod_image, severity: warning}
            exp_annotations: {summary: The cluster c has the problem pod_image., action: *problem}

  - name: QuarterdeckNoReplicaFound
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '_x8 1x8'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 90s
        exp_samples: [{labels: '{alertname="QuarterdeckNoReplicaFound"}', value: 1}]
      - {expr: ALERTS, eval_time: 3m, exp_samples: []}
      # A restarted Prometheus still has the samples from before, which count as current for five minutes.
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="QuarterdeckNoReplicaFound"}', value: 1}]

  - name: QuarterdeckLinkDown
    interval: 15s
    input_series:
      - {series: 'quarterdeck_peer_connected{cluster="c",instance="i1",member="r1",peer="r2"}', values: '0x20'}
      - {series: 'quarterdeck_peer_connected{cluster="c",instance="i1",member="r1",peer="dead"}', values: '0x20'}
      - {series: 'quarterdeck_peer_connected{cluster="c",instance="i2",member="r2",peer="r1"}', values: '1x20'}
      - {series: 'quarterdeck_peer_connected{cluster="c",instance="i3",member="dead",peer="r1"}', values: '1 stale'}
    promql_expr_test:
      - expr: count by (member, peer) (ALERTS{alertstate="firing", alertname="QuarterdeckLinkDown"})
        eval_time: 2m
        exp_samples: [{labels: '{member="r1",peer="r2"}', value: 1}]

  - name: QuarterdeckReplicaDown
    interval: 15s
    input_series:
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r2"}', values: '1x20'}
      - {series: 'up{job="kube-apiserver",cluster="c",instance="r3"}', values: '0x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckReplicaDown"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckNoLeader
    interval: 15s
    input_series:
      - {series: 'etcd_server_has_leader{cluster="c",instance="r1"}', values: '0x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoLeader"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckStatesDiffer
    interval: 15s
    input_series:
      - {series: 'quarterdeck_integrity_differences_total{cluster="c",instance="r1"}', values: '0x8 1x12'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckStatesDiffer"})
        eval_time: 5m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckDiskRefuses
    interval: 15s
    input_series:
      - {series: 'quarterdeck_disk_failed{cluster="c",instance="r1"}', values: '1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckDiskRefuses"})
        eval_time: 1m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckStoreNearlyFull
    interval: 15s
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{cluster="c",instance="r1"}', values: '90x20'}
      - {series: 'etcd_server_quota_backend_bytes{cluster="c",instance="r1"}', values: '100x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckStoreNearlyFull"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckClockOff
    interval: 15s
    input_series:
      - {series: 'quarterdeck_peer_clock_difference_seconds{cluster="c",instance="r1",peer="r2"}', values: '-3600x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckClockOff"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckLoopSlow
    interval: 15s
    input_series:
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="0.1"}', values: '0+1x60'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="1"}', values: '0+9x60'}
      - {series: 'quarterdeck_loop_lag_seconds_bucket{cluster="c",instance="r1",le="+Inf"}', values: '0+9x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckLoopSlow"})
        eval_time: 12m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckRequestsRefused
    interval: 15s
    input_series:
      - {series: 'apiserver_flowcontrol_rejected_requests_total{cluster="c",flow_schema="a",reason="queue-full"}', values: '0+50x60'}
      - {series: 'apiserver_flowcontrol_rejected_requests_total{cluster="c",flow_schema="b",reason="cancelled"}', values: '0+50x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckRequestsRefused"})
        eval_time: 8m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckInboxDrops
    interval: 15s
    input_series:
      - {series: 'quarterdeck_raft_inbox_dropped_total{cluster="c",instance="r1"}', values: '0+5x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckInboxDrops"})
        eval_time: 12m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckArchiveBehind
    interval: 15s
    input_series:
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="a",instance="r1",part="objects",survives="machines"}', values: '90x20'}
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="b",instance="r1",part="objects",survives="data_directories"}', values: 'Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="c",instance="r1",part="objects",survives="nothing"}', values: 'Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="d",instance="r1",part="volumes",survives="machines"}', values: '3000x20'}
    alert_rule_test:
      - alertname: QuarterdeckArchiveBehind
        eval_time: 2m
        exp_alerts:
          - exp_labels: {cluster: a, survives: machines, severity: critical}
            exp_annotations:
              summary: Losing all machines of a now would lose the last 1m 30s of changes to objects.
              action: &copy qd status and qd backup status say why the copy takes no writes. See docs/operating/monitoring.md#data-at-risk
          - exp_labels: {cluster: b, survives: data_directories, severity: critical}
            exp_annotations:
              summary: Losing all data directories of b now would lose an unknown period of changes to objects.
              action: *copy

  - name: QuarterdeckLeaderDoesNotArchive
    interval: 15s
    input_series:
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="c",instance="r1",part="objects",survives="nothing"}', values: 'Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'quarterdeck_archive_shared{cluster="c",instance="r2"}', values: '1x20'}
      - {series: 'quarterdeck_data_at_risk_seconds{cluster="d",instance="r1",part="objects",survives="nothing"}', values: 'Inf Inf Inf Inf Inf Inf Inf Inf Inf'}
      - {series: 'quarterdeck_archive_shared{cluster="d",instance="r2"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertstate="firing", alertname="QuarterdeckLeaderDoesNotArchive"})
        eval_time: 2m
        exp_samples: [{labels: '{cluster="c"}', value: 1}]

  - name: QuarterdeckManagerStalled
    interval: 15s
    input_series:
      - {series: 'quarterdeck_manager_stalls_total{cluster="c",instance="r1"}', values: '0x8 1x80'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckManagerStalled"})
        eval_time: 5m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: count(ALERTS{alertname="QuarterdeckManagerStalled"})
        eval_time: 20m
        exp_samples: []

  - name: QuarterdeckArchiveGap
    interval: 15s
    input_series:
      - {series: 'quarterdeck_archive_gaps_total{cluster="c",instance="r1"}', values: '0x8 1x12'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckArchiveGap"})
        eval_time: 5m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckSnapshotOld
    interval: 15s
    input_series:
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r1"}', values: '1x200'}
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r2"}', values: '0x200'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckSnapshotOld"})
        eval_time: 40m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckSnapshotOld, with a time in the future
    interval: 15s
    input_series:
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r1"}', values: '86400x200'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckSnapshotOld"})
        eval_time: 5m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckNoSnapshot
    interval: 15s
    input_series:
      - {series: 'quarterdeck_backup_last_success_timestamp_seconds{cluster="c",instance="r1"}', values: '0x200'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNoSnapshot"})
        eval_time: 40m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckCertificateExpires
    interval: 15s
    input_series:
      - {series: 'quarterdeck_certificate_expiry_timestamp_seconds{cluster="c",instance="r1",certificate="leaf"}', values: '86400x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckCertificateExpires"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckCertificateNotTaken
    interval: 15s
    input_series:
      - {series: 'quarterdeck_certificate_files_refused{cluster="c",instance="r1"}', values: '0x8 1x12 0x8'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="QuarterdeckCertificateNotTaken"})
        eval_time: 6m
        exp_samples: []
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckCertificateNotTaken"})
        eval_time: 5m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckNodesSilent
    interval: 15s
    input_series:
      - {series: 'quarterdeck_node_eviction_brake{cluster="c",instance="r1"}', values: '1x20'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckNodesSilent"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckServiceRefuses
    interval: 15s
    input_series:
      - {series: 'quarterdeck_proxy_connections_failed_total{cluster="c",instance="node-1",reason="refused"}', values: '0+30x60'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckServiceRefuses"})
        eval_time: 12m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckVolumeNearlyFull
    interval: 15s
    input_series:
      - {series: 'kubelet_volume_stats_available_bytes{cluster="c",namespace="a",persistentvolumeclaim="full"}', values: '5x40'}
      - {series: 'kubelet_volume_stats_capacity_bytes{cluster="c",namespace="a",persistentvolumeclaim="full"}', values: '100x40'}
      - {series: 'kubelet_volume_stats_available_bytes{cluster="c",namespace="a",persistentvolumeclaim="half"}', values: '50x40'}
      - {series: 'kubelet_volume_stats_capacity_bytes{cluster="c",namespace="a",persistentvolumeclaim="half"}', values: '100x40'}
    promql_expr_test:
      - expr: count by (persistentvolumeclaim) (ALERTS{alertstate="firing", alertname="QuarterdeckVolumeNearlyFull"})
        eval_time: 6m
        exp_samples: [{labels: '{persistentvolumeclaim="full"}', value: 1}]

  - name: QuarterdeckIngressFails
    interval: 15s
    input_series:
      - {series: 'quarterdeck_ingress_requests_total{cluster="c",namespace="a",ingress="bad",code="200"}', values: '0+90x60'}
      - {series: 'quarterdeck_ingress_requests_total{cluster="c",namespace="a",ingress="bad",code="503"}', values: '0+10x60'}
      - {series: 'quarterdeck_ingress_requests_total{cluster="c",namespace="a",ingress="good",code="404"}', values: '0+99x60'}
      - {series: 'quarterdeck_ingress_requests_total{cluster="c",namespace="a",ingress="good",code="503"}', values: '0+1x60'}
    promql_expr_test:
      - expr: count by (ingress) (ALERTS{alertstate="firing", alertname="QuarterdeckIngressFails"})
        eval_time: 12m
        exp_samples: [{labels: '{ingress="bad"}', value: 1}]
