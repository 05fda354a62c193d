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
      - {series: 'quarterdeck_archive_index{cluster="c",instance="r1"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r1"}', values: '_x480 _ NaN 0.4x80'}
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
      - {series: 'quarterdeck_archive_index{cluster="c",instance="r2"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r2"}', values: '_x480 _ NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN'}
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
      - {series: 'quarterdeck_archive_index{cluster="c",instance="r3"}', values: '_x480 _ 0x81'}
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r3"}', values: '_x480 _ NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN'}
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
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r1"}', values: '90x20'}
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r2"}', values: 'NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckArchiveBehind"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

  - name: QuarterdeckLeaderDoesNotArchive
    interval: 15s
    input_series:
      - {series: 'etcd_server_is_leader{cluster="c",instance="r1"}', values: '1x20'}
      - {series: 'quarterdeck_archive_index{cluster="c",instance="r2"}', values: '0x20'}
      - {series: 'quarterdeck_archive_lag_seconds{cluster="c",instance="r2"}', values: 'NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN'}
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", alertname="QuarterdeckLeaderDoesNotArchive"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]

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
      - {series: 'quarterdeck_certificate_reloads_total{cluster="c",instance="r1",result="refused"}', values: '_x8 1x12'}
    promql_expr_test:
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
