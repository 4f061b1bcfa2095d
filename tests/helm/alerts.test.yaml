# Each alert of helm/alerts.yaml: a case in which it fires, and one in which it must be silent.
rule_files: [../../helm/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: safe time stands for ten minutes, then moves
    interval: 1m
    input_series:
      - series: untorn_safe_time_lag_seconds
        values: 0+60x10 0x20
      - series: untorn_owner_epoch
        values: 1x40
    alert_rule_test:
      - { eval_time: 5m, alertname: UntornSafeTimeStuck, exp_alerts: [] }
      - { eval_time: 7m, alertname: UntornSafeTimeStuck, exp_alerts: [] }
      - eval_time: 9m
        alertname: UntornSafeTimeStuck
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Readers of the replica see a state that is 9m 0s old
              description: >-
                What is read is consistent, and old. `untorn status` names the stream that holds safe time, `untorn
                explain` says why a transaction waits.
      - { eval_time: 12m, alertname: UntornSafeTimeStuck, exp_alerts: [] }
      - { eval_time: 12m, alertname: UntornAbsent, exp_alerts: [] }

  - name: one stream stops, another waits and copies
    interval: 1m
    input_series:
      - series: untorn_stream_state_info{stream="a", state="stopped"}
        values: 0 0 1x10
      - series: untorn_stream_state_info{stream="b", state="stopped"}
        values: 0x10
      - series: untorn_stream_state_info{stream="b", state="waiting"}
        values: 1x10
    alert_rule_test:
      - { eval_time: 2m, alertname: UntornStreamStopped, exp_alerts: [] }
      - eval_time: 4m
        alertname: UntornStreamStopped
        exp_alerts:
          - exp_labels: { severity: critical, stream: a, state: stopped }
            exp_annotations:
              summary: Stream a has stopped until somebody mends it
              description: >-
                `untorn status` prints the cause and the fix. Nothing is skipped or lost; the source server keeps WAL
                meanwhile.

  - name: one stream falls behind, another is behind and catches up, a third is a little behind
    interval: 1m
    input_series:
      - series: untorn_stream_lag_seconds{stream="a"}
        values: 0+60x20
      - series: untorn_stream_lag_seconds{stream="b"}
        values: 3000-60x20
      - series: untorn_stream_lag_seconds{stream="c"}
        values: 0 30 60 90 110x20
    alert_rule_test:
      - { eval_time: 5m, alertname: UntornLagGrowing, exp_alerts: [] }
      - eval_time: 12m
        alertname: UntornLagGrowing
        exp_alerts:
          - exp_labels: { severity: warning, stream: a }
            exp_annotations:
              summary: Stream a is 12m 0s behind and falls further behind
              description: >-
                If no records arrive, check the source server. If they do, the replica is too slow: check its tablets,
                disk and processor limits.

  - name: one slot runs out in two hours, one in two days, one is refilled, one is lost
    interval: 1m
    input_series:
      - series: untorn_source_wal_safe_bytes{stream="soon"}
        values: 1500000000-10000000x60
      - series: untorn_source_wal_safe_bytes{stream="late"}
        values: 30000000000-10000000x60
      - series: untorn_source_wal_safe_bytes{stream="filled"}
        values: 100000000+10000000x60
      - series: untorn_source_wal_safe_bytes{stream="lost"}
        values: -1x60
    alert_rule_test:
      - { eval_time: 3m, alertname: UntornSourceWalRunningOut, exp_alerts: [] }
      - eval_time: 30m
        alertname: UntornSourceWalRunningOut
        exp_alerts:
          - exp_labels: { severity: critical, stream: soon }
            exp_annotations:
              summary: The server of soon will give up its replication slot within 4 hours
              description: &UntornSourceWalRunningOut >-
                `untorn status` says why the slot is not read. Raising max_slot_wal_keep_size there gains time. Once the
                slot is lost, only a new copy helps.
          - exp_labels: { severity: critical, stream: lost }
            exp_annotations:
              summary: The server of lost will give up its replication slot within 4 hours
              description: *UntornSourceWalRunningOut

  - name: a transaction stands undecided
    interval: 1m
    input_series:
      - series: untorn_provisional_records_oldest_seconds
        values: 0+60x30 0x10
    alert_rule_test:
      - { eval_time: 18m, alertname: UntornProvisionalRecordsAgeing, exp_alerts: [] }
      - eval_time: 22m
        alertname: UntornProvisionalRecordsAgeing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: A transaction has been neither committed nor aborted for 22m 0s
              description: >-
                Mostly a session stays open at the source: find it in pg_stat_activity. `untorn explain` says what a
                transaction waits for.
      - { eval_time: 35m, alertname: UntornProvisionalRecordsAgeing, exp_alerts: [] }

  - name: a transaction stands prepared at its server, another ends in time
    interval: 1m
    input_series:
      - series: untorn_source_prepared_oldest_seconds{stream="a"}
        values: 0+60x50
      - series: untorn_source_prepared_oldest_seconds{stream="b"}
        values: 0+60x32 0x20
    alert_rule_test:
      - { eval_time: 30m, alertname: UntornPreparedOrphan, exp_alerts: [] }
      - eval_time: 37m
        alertname: UntornPreparedOrphan
        exp_alerts:
          - exp_labels: { severity: warning, stream: a }
            exp_annotations:
              summary: A transaction stands prepared at the server of a for 37m 0s
              description: >-
                It holds locks there. Ask the coordinator that prepared it for the outcome, and commit or roll it back
                there as that says.

  - name: conflicts, fencing, a loop of restarts, and an upgrade
    interval: 1m
    input_series:
      - series: untorn_log_conflicts_total{instance="conflicts"}
        values: 0x9 1x30
      - series: untorn_log_fenced_total{instance="fenced"}
        values: 0x9 1x30
      - series: untorn_log_fenced_total{instance="stands by"}
        values: 0x9 1x30
      - series: untorn_leader_known_info{instance="stands by"}
        values: 1x40
      - series: untorn_owner_epoch{instance="loops"}
        values: 5x9 6 7 8 9 9x30
      - series: untorn_owner_epoch{instance="upgraded"}
        values: 5x9 6x30
    alert_rule_test:
      - { eval_time: 8m, alertname: UntornLogContended, exp_alerts: [] }
      - eval_time: 14m
        alertname: UntornLogContended
        exp_alerts:
          - exp_labels: { severity: critical, instance: conflicts }
            exp_annotations:
              summary: The transaction log changes its owner again and again
              description: &UntornLogContended >-
                A process is restarted in a loop, and its last log line says why. Or two processes have the same log:
                stop one of them.
          - exp_labels: { severity: critical, instance: fenced }
            exp_annotations:
              summary: The transaction log changes its owner again and again
              description: *UntornLogContended
          - exp_labels: { severity: critical, instance: loops }
            exp_annotations:
              summary: The transaction log changes its owner again and again
              description: *UntornLogContended
      - { eval_time: 38m, alertname: UntornLogContended, exp_alerts: [] }

  - name: the budget is exhausted for long, for short, and where most streams are idle
    interval: 1m
    input_series:
      - series: untorn_memory_budget_bytes{instance="long"}
        values: 100x30
      - series: untorn_memory_budget_free_bytes{instance="long"}
        values: 50x2 2x28
      - series: untorn_memory_budget_bytes{instance="short"}
        values: 100x30
      - series: untorn_memory_budget_free_bytes{instance="short"}
        values: 0x5 40x30
      - series: untorn_memory_budget_bytes{instance="few of many"}
        values: 100x30
      - series: untorn_memory_budget_used_bytes{instance="few of many"}
        values: 56x30
      - series: untorn_memory_budget_free_bytes{instance="few of many"}
        values: 0x30
    alert_rule_test:
      - { eval_time: 9m, alertname: UntornMemoryBudgetExhausted, exp_alerts: [] }
      - eval_time: 25m
        alertname: UntornMemoryBudgetExhausted
        exp_alerts:
          - exp_labels: { severity: warning, instance: long }
            exp_annotations:
              summary: "Streams wait for memory: 2% of the budget is left to them"
              description: &UntornMemoryBudgetExhausted >-
                A tablet or the log's disk is slower than the sources: `untorn explain` of a waiting transaction names
                it. With many streams, raise memory_budget.
          - exp_labels: { severity: warning, instance: few of many }
            exp_annotations:
              summary: "Streams wait for memory: 0% of the budget is left to them"
              description: *UntornMemoryBudgetExhausted

  - name: one certificate has a day left, another a month
    interval: 1m
    input_series:
      - series: untorn_certificate_expiry_timestamp_seconds{certificate="admin"}
        values: 88200x30
      - series: untorn_certificate_expiry_timestamp_seconds{certificate="tablet"}
        values: 2592000x30
    alert_rule_test:
      - { eval_time: 9m, alertname: UntornCertificateExpiring, exp_alerts: [] }
      - eval_time: 30m
        alertname: UntornCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, certificate: admin }
            exp_annotations:
              summary: Certificate admin expires in 1d 0h 0m 0s
              description: >-
                Renew it into the same file. untorn uses it without a restart.

  - name: nothing is scraped
    interval: 1m
    input_series:
      - series: up{job="other"}
        values: 1x20
    alert_rule_test:
      - { eval_time: 4m, alertname: UntornAbsent, exp_alerts: [] }
      - eval_time: 6m
        alertname: UntornAbsent
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: No process of untorn is scraped
              description: >-
                If it does not run, its last log line says why. If it runs, Prometheus does not reach its metrics
                address. The sources keep WAL until it is back.

  - name: a table cannot be copied
    interval: 1m
    input_series:
      - series: untorn_stream_copy_failing_info{stream="shard-a"}
        values: 0 1 1 0 1x10
    alert_rule_test:
      - { eval_time: 6m, alertname: UntornCopyFailing, exp_alerts: [] }
      - eval_time: 10m
        alertname: UntornCopyFailing
        exp_alerts:
          - exp_labels: { severity: critical, stream: shard-a }
            exp_annotations:
              summary: A table of shard-a cannot be copied
              description: >-
                The replica lacks its rows, while other tables continue. `untorn status` prints the cause and the fix.

  - name: a table differs from its source, and a transaction was shown in part
    interval: 1m
    input_series:
      - series: untorn_tables{stream="shard-a",state="running"}
        values: 9x14
      - series: untorn_tables{stream="shard-a",state="unpublished"}
        values: 0 1 1 0 1x10
      - series: untorn_problems{kind="transaction-incomplete"}
        values: 0 1 1 0 1x10
    alert_rule_test:
      - { eval_time: 6m, alertname: UntornReplicaDiffers, exp_alerts: [] }
      - { eval_time: 6m, alertname: UntornTransactionIncomplete, exp_alerts: [] }
      - eval_time: 10m
        alertname: UntornReplicaDiffers
        exp_alerts:
          - exp_labels: { severity: critical, stream: shard-a }
            exp_annotations:
              summary: Tables of shard-a may differ from their source
              description: >-
                Other tables continue. `untorn status` names the tables, the cause and the fix.
      - eval_time: 10m
        alertname: UntornTransactionIncomplete
        exp_alerts:
          - exp_labels: { severity: warning, kind: transaction-incomplete }
            exp_annotations:
              summary: A transaction was skipped, or shown without one of its parts
              description: >-
                `untorn status` names it, and the command that fixes or accepts it.

  - name: a daemon on the shared log neither leads nor hears a leader
    interval: 1m
    input_series:
      - series: untorn_leader_known_info
        values: 1 1 0x10
    alert_rule_test:
      - { eval_time: 2m, alertname: UntornNoLeader, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornNoLeader
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: A daemon on the shared log neither leads nor hears a leader
              description: >-
                `untorn status` there says why it does not take over. Mostly the log's server is away. The sources keep WAL meanwhile.

  - name: no daemon would take over from the leader any more
    interval: 1m
    input_series:
      - series: untorn_eligible_standbys
        values: 1 1 0x20
    alert_rule_test:
      - { eval_time: 5m, alertname: UntornNoStandby, exp_alerts: [] }
      - eval_time: 15m
        alertname: UntornNoStandby
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: No daemon would take over from the leader any more
              description: >-
                Replication runs. `untorn status` at the leader lists the standbys, and why each would not follow.

  - name: readers see a part of a marked transaction
    interval: 1m
    input_series:
      - series: untorn_marker_faults_total{cause="given-up"}
        values: 0 0 0 1x20
    alert_rule_test:
      - { eval_time: 2m, alertname: UntornMarkedTransactionTorn, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornMarkedTransactionTorn
        exp_alerts:
          - exp_labels: { severity: warning, cause: given-up }
            exp_annotations:
              summary: Readers see a part of a marked transaction
              description: >-
                One of its parts was not committed within parts_within. The log names the transaction and the part.
