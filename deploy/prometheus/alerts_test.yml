# promtool test rules alerts_test.yml
# Each test lists all alerts that fire after 15 minutes.
rule_files: [alerts.yml]
tests:
  - name: a healthy node raises nothing
    interval: 1m
    input_series:
      - &f {series: 'quorumcache_node_tolerated_faults{cluster="c", node="n0"}', values: 1+0x20}
      - &up {series: 'up{cluster="c", node="n0", job="quorumcache-node"}', values: 1+0x20}
      - {series: 'quorumcache_node_ready{cluster="c", node="n0"}', values: 1+0x20}
      - {series: 'quorumcache_node_disk_writable{cluster="c", node="n0"}', values: 1+0x20}
      - {series: 'quorumcache_node_refusals_total{cluster="c", node="n0", reason="FULL"}', values: 7+0x20}
    promql_expr_test:
      - expr: &firing group by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: []

  - name: the critical alert lasts while all nodes are down
    interval: 1m
    input_series:
      - {series: 'quorumcache_node_tolerated_faults{cluster="c", node="n0"}', values: 1 1 stale}
      - {series: 'up{cluster="c", node="n0", job="quorumcache-node"}', values: 1 1 0+0x90}
      - {series: 'up{cluster="c", node="n1", job="quorumcache-node"}', values: 1 1 0+0x90}
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 90m
        exp_samples: [{labels: '{alertname="QuorumcacheTooManyFailures"}', value: 1}]

  - name: a restart raises nothing
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'up{cluster="c", node="n3", job="quorumcache-node"}', values: 1+0x14 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: nodes that restart empty one after the other lose nothing
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_empty_since_seconds{cluster="c", node="n0"}', values: 0 0 100+0x18}
      - {series: 'quorumcache_node_empty_until_seconds{cluster="c", node="n0"}', values: 0 0 105+0x18}
      - {series: 'quorumcache_node_empty_since_seconds{cluster="c", node="n1"}', values: 0 0 110+0x18}
      - {series: 'quorumcache_node_empty_until_seconds{cluster="c", node="n1"}', values: 0 0 115+0x18}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: two nodes that are empty together lose data
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_empty_since_seconds{cluster="c", node="n0"}', values: 0 0 100+0x18}
      - {series: 'quorumcache_node_empty_until_seconds{cluster="c", node="n0"}', values: 0 0 112+0x18}
      - {series: 'quorumcache_node_empty_since_seconds{cluster="c", node="n1"}', values: 0 0 110+0x18}
      - {series: 'quorumcache_node_empty_until_seconds{cluster="c", node="n1"}', values: 0 0 115+0x18}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheDataLost"}', value: 1}

  - name: a dead node raises one alert
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'up{cluster="c", node="n3", job="quorumcache-node"}', values: 0+0x20}
      - {series: 'quorumcache_node_peer_reachable{cluster="c", node="n0", peer="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_peer_reachable{cluster="c", node="n1", peer="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_forward_lag_seconds{cluster="c", node="n0", peer="n3"}', values: 60+0x20}
      - {series: 'quorumcache_node_forward_lag_seconds{cluster="c", node="n1", peer="n3"}', values: 60+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNodeDown", node="n3"}', value: 1}

  - name: one liar cannot blame a peer, even with a false f and several series
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_tolerated_faults{cluster="c", node="n1"}', values: 1+0x20}
      - {series: 'quorumcache_node_tolerated_faults{cluster="c", node="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_peer_accused{cluster="c", node="n3", peer="n0"}', values: 1+0x20}
      - {series: 'quorumcache_node_peer_accused{cluster="c", node="n3", peer="n0", copy="2"}', values: 1+0x20}
      - {series: 'quorumcache_node_peer_reachable{cluster="c", node="n3", peer="n1"}', values: 0+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: different problems count together against f
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_peer_accused{cluster="c", node="n0", peer="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_peer_accused{cluster="c", node="n1", peer="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_max_skew_seconds{cluster="c", node="n0"}', values: 1+0x20}
      - {series: 'quorumcache_node_max_skew_seconds{cluster="c", node="n1"}', values: 1+0x20}
      - {series: 'quorumcache_node_peer_clock_offset_seconds{cluster="c", node="n0", peer="n2"}', values: -600+0x20}
      - {series: 'quorumcache_node_peer_clock_offset_seconds{cluster="c", node="n1", peer="n2"}', values: -600+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNodeAccused", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheClockWrong", node="n2"}', value: 1}
          - {labels: '{alertname="QuorumcacheTooManyFailures"}', value: 1}

  - name: survivors without a quorum are not blamed
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'up{cluster="c", node="n2", job="quorumcache-node"}', values: 0+0x20}
      - {series: 'up{cluster="c", node="n3", job="quorumcache-node"}', values: 0+0x20}
      - {series: 'quorumcache_node_ready{cluster="c", node="n0"}', values: 0+0x20}
      - {series: 'quorumcache_node_quorum_margin{cluster="c", node="n0"}', values: -1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNodeDown", node="n2"}', value: 1}
          - {labels: '{alertname="QuorumcacheNodeDown", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheTooManyFailures"}', value: 1}

  - name: a node that only Prometheus reaches
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'up{cluster="c", node="n3", job="quorumcache-node"}', values: 1+0x20}
      - {series: 'quorumcache_node_peer_reachable{cluster="c", node="n0", peer="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_peer_reachable{cluster="c", node="n1", peer="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_epoch{cluster="c", node="n0"}', values: 2+0x20}
      - {series: 'quorumcache_node_epoch{cluster="c", node="n1"}', values: 2+0x20}
      - {series: 'quorumcache_node_epoch{cluster="c", node="n3"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNodeUnreachable", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheEpochBehind", node="n3"}', value: 1}

  - name: a full disk
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_ready{cluster="c", node="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_quorum_margin{cluster="c", node="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_disk_writable{cluster="c", node="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_disk_free_bytes{cluster="c", node="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_disk_size_bytes{cluster="c", node="n3"}', values: 100+0x20}
      - {series: 'quorumcache_node_refusals_total{cluster="c", node="n3", reason="FULL"}', values: 0+5x20}
      - {series: 'quorumcache_node_forward_lag_seconds{cluster="c", node="n0", peer="n3"}', values: 60+0x20}
      - {series: 'quorumcache_node_forward_lag_seconds{cluster="c", node="n1", peer="n3"}', values: 60+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNodeNotReady", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheDiskRefusesWrites", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheDiskAlmostFull", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheNoRoom", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheNodeLagging", node="n3"}', value: 1}

  - name: a damaged database, and too few open files
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_disk_distrusted{cluster="c", node="n2"}', values: 0+0x20}
      - {series: 'quorumcache_node_disk_distrusted{cluster="c", node="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_open_files_short{cluster="c", node="n2"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheDiskDistrusted", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheOpenFilesShort", node="n2"}', value: 1}

  - name: a disk that hangs is no overload
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_disk_stalled_seconds{cluster="c", node="n1"}', values: 0+0x20}
      - {series: 'quorumcache_node_disk_slow_seconds{cluster="c", node="n2"}', values: 2+0x20}
      - {series: 'quorumcache_node_delay_seconds{cluster="c", node="n2"}', values: 2+0x20}
      - {series: 'quorumcache_node_disk_stalled_seconds{cluster="c", node="n3"}', values: 0+60x20}
      - {series: 'quorumcache_node_delay_seconds{cluster="c", node="n3"}', values: 0+60x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheDiskStalled", node="n2"}', value: 1}
          - {labels: '{alertname="QuorumcacheDiskStalled", node="n3"}', value: 1}

  - name: a gateway with an expiring certificate and too few open files
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_server_certificate_expiring{cluster="c", instance="g"}', values: 1+0x20}
      - {series: 'quorumcache_server_certificate_broken{cluster="c", instance="g"}', values: 0+0x20}
      - {series: 'quorumcache_server_open_files_short{cluster="c", instance="g"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheCertificate"}', value: 1}
          - {labels: '{alertname="QuorumcacheOpenFilesShort"}', value: 1}

  - name: only keys that stay stranded raise an alert
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_stranded_keys{cluster="c", node="n2"}', values: 0+0x12 1+0x7}
      - {series: 'quorumcache_node_stranded_keys{cluster="c", node="n3"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheKeysStranded", node="n3"}', value: 1}

  - name: full nodes raise an alert if merged data nears its share or if they stay behind, and do not count as failed
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_merged_fill_ratio{cluster="c", node="n1"}', values: 0.7+0x20}
      - {series: 'quorumcache_node_merged_fill_ratio{cluster="c", node="n2"}', values: 0.8+0x20}
      - {series: 'quorumcache_node_behind{cluster="c", node="n3"}', values: 1+0x20}
      - {series: 'quorumcache_node_ready{cluster="c", node="n3"}', values: 0+0x20}
      - {series: 'quorumcache_node_quorum_margin{cluster="c", node="n3"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="QuorumcacheMergedDataNearLimit", node="n2"}', value: 1}
          - {labels: '{alertname="QuorumcacheNodeBehind", node="n3"}', value: 1}

  - name: only an overload that lasts raises an alert
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_delay_seconds{cluster="c", node="n2"}', values: 0+0x13 0.5 0+0x5}
      - {series: 'quorumcache_node_delay_seconds{cluster="c", node="n3"}', values: 0.3+0x20}
      - {series: 'quorumcache_client_overloaded_total{cluster="c", instance="gateway"}', values: 0+100x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheOverloaded", node="n3"}', value: 1}
          - {labels: '{alertname="QuorumcacheOverloaded"}', value: 1}

  - name: a misused key
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'quorumcache_node_convicted{cluster="c", node="n0", name="bob"}', values: 1+0x20}
      - {series: 'quorumcache_node_denials_total{cluster="c", node="n0"}', values: 0+5x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheKeyConvicted"}', value: 1}
          - {labels: '{alertname="QuorumcacheRequestsDenied"}', value: 1}

  - name: clients in trouble
    interval: 1m
    input_series:
      - *f
      - *up
      - {series: 'up{job="quorumcache-gateway"}', values: 0+0x20}
      - {series: 'quorumcache_client_quorum_margin{cluster="c", instance="app"}', values: -1+0x20}
      - {series: 'quorumcache_client_operations_total{cluster="c", instance="app", outcome="found"}', values: 0+90x20}
      - {series: 'quorumcache_client_operations_total{cluster="c", instance="app", outcome="unknown"}', values: 0+10x20}
      - {series: 'quorumcache_client_operation_duration_seconds_bucket{cluster="c", instance="app", le="0.25"}', values: 0+90x20}
      - {series: 'quorumcache_client_operation_duration_seconds_bucket{cluster="c", instance="app", le="0.5"}', values: 0+100x20}
      - {series: 'quorumcache_client_operation_duration_seconds_bucket{cluster="c", instance="app", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheGatewayDown"}', value: 1}
          - {labels: '{alertname="QuorumcacheClientWithoutQuorum"}', value: 1}
          - {labels: '{alertname="QuorumcacheOperationsFail"}', value: 1}
          - {labels: '{alertname="QuorumcacheOperationsSlow"}', value: 1}

  - name: a busy outbox and a restarting agent raise nothing
    interval: 1m
    input_series:
      - *up
      - {series: 'up{job="quorumcache-agent"}', values: 1+0x14 0 1}
      - {series: 'quorumcache_outbox_oldest_seconds{directory="a"}', values: 3+0x20}
      - {series: 'quorumcache_outbox_dead_letters{directory="a"}', values: 0+0x20}
      - {series: 'quorumcache_outbox_readable{directory="b"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: a dead agent and its workers' outboxes
    interval: 1m
    input_series:
      - *up
      - {series: 'up{job="quorumcache-agent"}', values: 0+0x20}
      - {series: 'quorumcache_outbox_oldest_seconds{directory="a"}', values: 0+60x20}
      - {series: 'quorumcache_outbox_dead_letters{directory="a"}', values: 1+0x20}
      - {series: 'quorumcache_outbox_readable{directory="b"}', values: 0+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheAgentDown"}', value: 1}
          - {labels: '{alertname="QuorumcacheOutboxStuck"}', value: 1}
          - {labels: '{alertname="QuorumcacheOutboxDeadLetters"}', value: 1}
          - {labels: '{alertname="QuorumcacheOutboxUnusable"}', value: 1}

  - name: targets without labels
    interval: 1m
    input_series:
      - {series: 'up{job="quorumcache-node"}', values: 1+0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="QuorumcacheNotMonitored"}', value: 1}
