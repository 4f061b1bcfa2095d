# For each alert in helm/alerts.yaml: a case in which it fires, and one in which it must not.
rule_files: [../../helm/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: safe time is stuck for ten minutes, then advances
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
              summary: The replica is 9m 0s out of date
              description: >-
                Reads are consistent but stale. `untorn status` shows which stream is holding back
                safe time, and `untorn explain` shows why a transaction is waiting.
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
              summary: Stream a has stopped and needs an operator
              description: >-
                `untorn status` prints the cause and the fix. Nothing is skipped or lost; the source
                server retains WAL in the meantime.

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
              summary: Stream a is 12m 0s behind and the lag is growing
              description: >-
                If no records are arriving, check the source server. Otherwise the replica is too
                slow: check its tablets, disk and CPU limits.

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
              summary: Source soon will invalidate its replication slot within 4 hours
              description: &UntornSourceWalRunningOut >-
                `untorn status` shows why the slot is not being read. Raise max_slot_wal_keep_size
                on that server to gain time. Once the slot is lost, its tables must be copied again.
          - exp_labels: { severity: critical, stream: lost }
            exp_annotations:
              summary: Source lost will invalidate its replication slot within 4 hours
              description: *UntornSourceWalRunningOut

  - name: a transaction remains undecided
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
              summary: A transaction has been undecided for 22m 0s
              description: >-
                The usual cause is an open transaction on the source: find it in pg_stat_activity.
                `untorn explain` shows what a transaction is waiting for.
      - { eval_time: 35m, alertname: UntornProvisionalRecordsAgeing, exp_alerts: [] }

  - name: one transaction remains prepared, another finishes in time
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
              summary: A transaction has been prepared on a for 37m 0s
              description: >-
                It holds locks on that server. Get the outcome from the coordinator that prepared
                it, and commit it or roll it back accordingly.

  - name: conflicts, fencing, a restart loop, and an upgrade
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
      - series: untorn_owner_epoch{instance="fenced"}
        values: 1x40
      - series: untorn_owner_epoch{instance="stands by"}
        values: 1x40
      - series: untorn_crashes_total{instance="loops"}
        values: 5x9 6 7 8 9 9x30
      - series: untorn_crashes_total{instance="crashed once"}
        values: 5x9 6x30
      - series: untorn_owner_epoch{instance="restarted on purpose"}
        values: 5x9 6 7 8 9 9x30
    alert_rule_test:
      - { eval_time: 8m, alertname: UntornLogContended, exp_alerts: [] }
      - eval_time: 14m
        alertname: UntornLogContended
        exp_alerts:
          - exp_labels: { severity: critical, instance: conflicts }
            exp_annotations:
              summary: Ownership of the transaction log keeps changing
              description: &UntornLogContended >-
                Either a process is in a restart loop, and its last log line gives the cause, or two
                processes are using the same transaction log, and one of them must be stopped.
          - exp_labels: { severity: critical, instance: fenced }
            exp_annotations:
              summary: Ownership of the transaction log keeps changing
              description: *UntornLogContended
          - exp_labels: { severity: critical, instance: loops }
            exp_annotations:
              summary: Ownership of the transaction log keeps changing
              description: *UntornLogContended
      - { eval_time: 20m, alertname: UntornLogContended, exp_alerts: [] }

  - name: a sidecar cannot run for a quarter of an hour, and an upgrade has skipped its hooks
    interval: 1m
    input_series:
      - series: untorn_problems{kind="halted"}
        values: 1 1 1 0 1x11 0x10
      - series: untorn_ready_info
        values: 0x15 1x10
      - series: untorn_problems{kind="configuration-outdated"}
        values: 1x15 0x10
    alert_rule_test:
      - eval_time: 6m
        alertname: UntornHalted
        exp_alerts:
          - exp_labels: { severity: critical, kind: halted }
            exp_annotations:
              summary: untorn cannot run, and replicates nothing
              description: >-
                `untorn status` prints the cause, such as an invalid or missing configuration. The
                source servers retain WAL in the meantime.
      - { eval_time: 16m, alertname: UntornHalted, exp_alerts: [] }
      - { eval_time: 6m, alertname: UntornConfigurationOutdated, exp_alerts: [] }
      - eval_time: 12m
        alertname: UntornConfigurationOutdated
        exp_alerts:
          - exp_labels: { severity: warning, kind: configuration-outdated }
            exp_annotations:
              summary: What untorn replicates may differ from the Helm values
              description: "`untorn status` prints the difference. Run `helm upgrade` with its hooks."

  - name: the budget is exhausted for a long time, briefly, and while most streams are idle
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
              summary: "Streams are waiting for memory: 2% of the budget is available"
              description: &UntornMemoryBudgetExhausted >-
                A tablet or the transaction log's disk is slower than the sources. Run `untorn
                explain` on a waiting transaction to see which. If there are many streams, raise
                memory_budget.
          - exp_labels: { severity: warning, instance: few of many }
            exp_annotations:
              summary: "Streams are waiting for memory: 0% of the budget is available"
              description: *UntornMemoryBudgetExhausted

  - name: a role cannot log in at the replica, and transactions are waiting
    interval: 1m
    input_series:
      - series: untorn_promotion_gaps{kind="application"}
        values: 2x40
      - series: untorn_promotion_gaps{kind="transactions"}
        values: 5x40
    alert_rule_test:
      - { eval_time: 29m, alertname: UntornNotReadyForFailover, exp_alerts: [] }
      - eval_time: 35m
        alertname: UntornNotReadyForFailover
        exp_alerts:
          - exp_labels: { severity: info, kind: application }
            exp_annotations:
              summary: "The application may not work after a failover (gaps: 2)"
              description: Run `untorn promote --check` for the gaps, their remedies, and what would be lost.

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
                Write the renewed certificate to the same file. untorn loads it without a restart.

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
              summary: No untorn process is being scraped
              description: >-
                If untorn is not running, its last log line gives the cause. Otherwise Prometheus
                cannot reach its metrics address. The source servers retain WAL while untorn is
                down.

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
              summary: A table from shard-a cannot be copied
              description: >-
                The replica lacks the table's rows, and may be held for them. `untorn status` prints
                the cause and the fix.

  - name: a hold lasts
    interval: 1m
    input_series:
      - series: untorn_hold_seconds
        values: 0+60x10
    alert_rule_test:
      - { eval_time: 5m, alertname: UntornHoldLasts, exp_alerts: [] }
      - eval_time: 10m
        alertname: UntornHoldLasts
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: The replica has needed a copy for 10m 0s
              description: >-
                Reads are stale until then, or incomplete if replica.hold is off. `untorn status`
                says which copy it is.

  - name: a table differs from its source, and a transaction became partially visible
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
              summary: Tables from shard-a may differ from their source
              description: >-
                Other tables are still replicated, unless the sources' keys conflict.
                `untorn status` lists the tables, the cause and the fix.
      - eval_time: 10m
        alertname: UntornTransactionIncomplete
        exp_alerts:
          - exp_labels: { severity: warning, kind: transaction-incomplete }
            exp_annotations:
              summary: A transaction was skipped, or became visible without one of its parts
              description: >-
                `untorn status` shows the transaction, and the command that fixes or accepts it.

  - name: a transaction waits for a possible other part
    interval: 1m
    input_series:
      - series: untorn_problems{kind="transaction-undecided"}
        values: 0 1 0 1x10
    alert_rule_test:
      - { eval_time: 4m, alertname: UntornTransactionUndecided, exp_alerts: [] }
      - eval_time: 6m
        alertname: UntornTransactionUndecided
        exp_alerts:
          - exp_labels: { severity: critical, kind: transaction-undecided }
            exp_annotations:
              summary: A committed transaction waits for a possible other part, and holds back readers
              description: >-
                `untorn status` shows the transaction, and the command or setting that ends the wait.

  - name: a daemon on the shared log sees no leader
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
              summary: A daemon on a shared transaction log sees no leader
              description: >-
                `untorn status` on that daemon shows why it is not taking over. Usually the
                transaction log's server is unreachable. The source servers retain WAL in the
                meantime.

  - name: no standby is able to take over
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
              summary: No standby is able to take over from the leader
              description: >-
                Replication continues. `untorn status` on the leader lists the standbys, and why
                each cannot take over.

  - name: only part of a marked transaction is visible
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
              summary: Only part of a marked transaction is visible
              description: >-
                One of its parts was abandoned. The daemon's log identifies the transaction and the
                part.

  - name: a source fails while a copy of another waits
    interval: 1m
    input_series:
      - series: untorn_server_problems{kind="source-unavailable", server="a"}
        values: _ _ 1x20
      - series: untorn_server_problems{kind="copy-waits", server="b"}
        values: 1x20
    alert_rule_test:
      - { eval_time: 3m, alertname: UntornSourceUnavailable, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornSourceUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, kind: source-unavailable, server: a }
            exp_annotations:
              summary: Source a cannot be read
              description: >-
                `untorn status` prints the cause, such as a wrong password. The server retains WAL
                in the meantime, and untorn may be unable to tell how much.

  - name: a replica server fails
    interval: 1m
    input_series:
      - series: untorn_server_problems{kind="replica-unavailable", server="r"}
        values: _ _ 1x20
    alert_rule_test:
      - { eval_time: 3m, alertname: UntornReplicaUnavailable, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornReplicaUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, kind: replica-unavailable, server: r }
            exp_annotations:
              summary: Replica r is unavailable
              description: >-
                Nothing becomes visible until it responds again. `untorn status` prints the cause.

  - name: a source's access rules cannot be read
    interval: 1m
    input_series:
      - series: untorn_problems{kind="access-exceeded"}
        values: 0 0 1x20
    alert_rule_test:
      - { eval_time: 3m, alertname: UntornAccessExceeded, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornAccessExceeded
        exp_alerts:
          - exp_labels: { severity: critical, kind: access-exceeded }
            exp_annotations:
              summary: A role may have more access at the replica than at a source
              description: >-
                Rows that it could read wait. `untorn status` prints the cause and the fix.

  - name: the log's server fails, at first together with the replica
    interval: 1m
    input_series:
      - series: untorn_server_problems{kind="log-unavailable", server="log"}
        values: 1x20
      - series: untorn_server_problems{kind="replica-unavailable", server="r"}
        values: 1x5 stale
    alert_rule_test:
      - { eval_time: 5m, alertname: UntornLogUnavailable, exp_alerts: [] }
      - eval_time: 10m
        alertname: UntornLogUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, kind: log-unavailable, server: log }
            exp_annotations:
              summary: The transaction log accepts no writes
              description: >-
                Nothing becomes visible until it does. `untorn status` prints the cause.

  - name: a stream stalls
    interval: 1m
    input_series:
      - series: untorn_server_problems{kind="stalled", server="a"}
        values: _ _ 1x20
    alert_rule_test:
      - { eval_time: 3m, alertname: UntornStreamStalled, exp_alerts: [] }
      - eval_time: 5m
        alertname: UntornStreamStalled
        exp_alerts:
          - exp_labels: { severity: critical, kind: stalled, server: a }
            exp_annotations:
              summary: Stream a makes no progress
              description: >-
                Its server has changes that do not arrive. `untorn status` says what to check.

  - name: tables stay unchecked during an outage, and after it
    interval: 1m
    input_series:
      - series: untorn_tables{stream="shard-a",state="unchecked"}
        values: 9x20
      - series: untorn_problems{kind="replica-unavailable"}
        values: 1x10 0x10
    alert_rule_test:
      - { eval_time: 10m, alertname: UntornReplicaDiffers, exp_alerts: [] }
      - eval_time: 18m
        alertname: UntornReplicaDiffers
        exp_alerts:
          - exp_labels: { severity: critical, stream: shard-a }
            exp_annotations:
              summary: Tables from shard-a may differ from their source
              description: >-
                Other tables are still replicated, unless the sources' keys conflict.
                `untorn status` lists the tables, the cause and the fix.

  - name: a table loses its replica identity
    interval: 1m
    input_series:
      - series: untorn_source_tables_without_identity{stream="a"}
        values: 0 0 1
    alert_rule_test:
      - { eval_time: 1m, alertname: UntornSourceRejectsWrites, exp_alerts: [] }
      - eval_time: 2m
        alertname: UntornSourceRejectsWrites
        exp_alerts:
          - exp_labels: { severity: critical, stream: a }
            exp_annotations:
              summary: Source a rejects UPDATE and DELETE on a table
              description: >-
                The table is published without a replica identity. `untorn status` prints its name,
                and the SQL that fixes it.

  - name: a removed source's slot remains
    interval: 1m
    input_series:
      - series: untorn_server_problems{kind="slot-left", server="b"}
        values: 1x20
    alert_rule_test:
      - { eval_time: 9m, alertname: UntornSlotLeftBehind, exp_alerts: [] }
      - eval_time: 11m
        alertname: UntornSlotLeftBehind
        exp_alerts:
          - exp_labels: { severity: warning, kind: slot-left, server: b }
            exp_annotations:
              summary: The removed source b still has its slot
              description: >-
                The slot retains WAL until the disk is full. `untorn status` prints why untorn
                cannot drop it, and the SQL that does.

  - name: one disk fills up, and a fuller one is steady
    interval: 1m
    input_series:
      - series: untorn_disk_free_bytes{pod="a"}
        values: 500-10x30
      - series: untorn_disk_size_bytes{pod="a"}
        values: 1000x30
      - series: untorn_disk_free_bytes{pod="b"}
        values: 200x30
      - series: untorn_disk_size_bytes{pod="b"}
        values: 1000x30
    alert_rule_test:
      - { eval_time: 10m, alertname: UntornDiskFillingUp, exp_alerts: [] }
      - eval_time: 20m
        alertname: UntornDiskFillingUp
        exp_alerts:
          - exp_labels: { severity: warning, pod: a }
            exp_annotations:
              summary: Only 30% of the data volume is free
              description: >-
                It is nearly full, or will be within 4 hours. Enlarge it: untorn stops on a full
                disk.
