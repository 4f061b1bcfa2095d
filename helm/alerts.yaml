# untorn's alerting rules, in Prometheus format. The chart builds its PrometheusRule from this file.
# Each alert has a section in docs/guides/runbook.md, and test cases in tests/helm/alerts.test.yaml.
groups:
  - name: untorn
    rules:
      - alert: UntornSafeTimeStuck
        expr: untorn_safe_time_lag_seconds > 5 * 60
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The replica is {{ $value | humanizeDuration }} out of date
          description: >-
            Reads are consistent but stale. `untorn status` shows which stream is holding back safe
            time, and `untorn explain` shows why a transaction is waiting.

      - alert: UntornStreamStopped
        expr: untorn_stream_state_info{state="stopped"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Stream {{ $labels.stream }} has stopped and needs an operator
          description: >-
            `untorn status` prints the cause and the fix. Nothing is skipped or lost; the source
            server retains WAL in the meantime.

      - alert: UntornSourceUnavailable
        expr: untorn_server_problems{kind=~"source-(unavailable|error|certificate|privilege)"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Source {{ $labels.server }} cannot be read
          description: >-
            `untorn status` prints the cause, such as a wrong password. The server retains WAL in
            the meantime, and untorn may be unable to tell how much.

      - alert: UntornReplicaUnavailable
        expr: untorn_server_problems{kind="replica-unavailable"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Replica {{ $labels.server }} is unavailable
          description: >-
            Nothing becomes visible until it responds again. `untorn status` prints the cause.

      - alert: UntornAccessExceeded
        expr: untorn_problems{kind="access-exceeded"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A role may have more access at the replica than at a source
          description: >-
            Rows that it could read wait. `untorn status` prints the cause and the fix.

      - alert: UntornLogUnavailable
        expr: >-
          untorn_server_problems{kind="log-unavailable"} > 0
          unless ignoring (kind, server) untorn_server_problems{kind="replica-unavailable"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The transaction log accepts no writes
          description: >-
            Nothing becomes visible until it does. `untorn status` prints the cause.

      - alert: UntornStreamStalled
        expr: untorn_server_problems{kind=~"stalled|source-waits-for-standby"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Stream {{ $labels.server }} makes no progress
          description: >-
            Its server has changes that do not arrive. `untorn status` says what to check.

      - alert: UntornSourceRejectsWrites
        expr: untorn_source_tables_without_identity > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: Source {{ $labels.stream }} rejects UPDATE and DELETE on a table
          description: >-
            The table is published without a replica identity. `untorn status` prints its name, and
            the SQL that fixes it.

      - alert: UntornSlotLeftBehind
        expr: untorn_server_problems{kind="slot-left"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The removed source {{ $labels.server }} still has its slot
          description: >-
            The slot retains WAL until the disk is full. `untorn status` prints why untorn cannot
            drop it, and the SQL that does.

      - alert: UntornDiskFillingUp
        expr: >-
          untorn_disk_free_bytes / untorn_disk_size_bytes < 0.1
          or (untorn_disk_free_bytes / untorn_disk_size_bytes < 0.4
          and predict_linear(untorn_disk_free_bytes[30m], 240 * 60) < 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the data volume is free
          description: >-
            It is nearly full, or will be within 4 hours. Enlarge it: untorn stops on a full disk.

      - alert: UntornCopyFailing
        expr: untorn_stream_copy_failing_info == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A table from {{ $labels.stream }} cannot be copied
          description: >-
            The replica lacks the table's rows, and may be held for them. `untorn status` prints the
            cause and the fix.

      - alert: UntornHoldLasts
        expr: untorn_hold_seconds > 5 * 60 or untorn_incomplete_reads_seconds > 5 * 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The replica has needed a copy for {{ $value | humanizeDuration }}
          description: >-
            Reads are stale until then, or incomplete if replica.hold is off. `untorn status` says
            which copy it is.

      - alert: UntornReplicaDiffers
        # No table can be checked during an outage or a hold, which have alerts of their own.
        expr: >-
          sum without (state) (untorn_tables{state=~"different|unpublished|incomplete"}) > 0
          or sum without (state) (untorn_tables{state="unchecked"}) > 0
          unless ignoring (stream, kind) (untorn_problems{kind=~".+-unavailable"} > 0 or untorn_hold_seconds > 0)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Tables from {{ $labels.stream }} may differ from their source
          description: >-
            Other tables are still replicated, unless the sources' keys conflict. `untorn status`
            lists the tables, the cause and the fix.

      - alert: UntornTransactionIncomplete
        expr: untorn_problems{kind=~"transaction-incomplete|transaction-skipped"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A transaction was skipped, or became visible without one of its parts
          description: >-
            `untorn status` shows the transaction, and the command that fixes or accepts it.

      - alert: UntornTransactionUndecided
        expr: untorn_problems{kind="transaction-undecided"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A committed transaction waits for a possible other part, and holds back readers
          description: >-
            `untorn status` shows the transaction, and the command or setting that ends the wait.

      - alert: UntornLagGrowing
        expr: untorn_stream_lag_seconds > 2 * 60 and deriv(untorn_stream_lag_seconds[10m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            Stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind and the lag is
            growing
          description: >-
            If no records are arriving, check the source server. Otherwise the replica is too slow:
            check its tablets, disk and CPU limits.

      - alert: UntornSourceWalRunningOut
        # A trend alone would page for every batch, and long after its WAL has been released. So the
        # slot must also have lacked room for ten minutes, or have used half of it.
        expr: >-
          untorn_source_wal_safe_bytes <= 0
          or (predict_linear(untorn_source_wal_safe_bytes[30m], 240 * 60) < 0
          and (max_over_time(untorn_source_wal_safe_bytes[10m]) < 0.95 * max_over_time(untorn_source_wal_safe_bytes[30m])
          or untorn_source_wal_retained_bytes > untorn_source_wal_safe_bytes))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Source {{ $labels.stream }} will invalidate its replication slot within 4 hours
          description: >-
            `untorn status` shows why the slot is not being read. Raise max_slot_wal_keep_size on
            that server to gain time. Once the slot is lost, its tables must be copied again.

      - alert: UntornProvisionalRecordsAgeing
        expr: untorn_provisional_records_oldest_seconds > 15 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A transaction has been undecided for {{ $value | humanizeDuration }}
          description: >-
            The usual cause is an open transaction on the source: find it in pg_stat_activity.
            `untorn explain` shows what a transaction is waiting for.

      - alert: UntornPreparedOrphan
        expr: untorn_source_prepared_oldest_seconds > 30 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            A transaction has been prepared on {{ $labels.stream }} for {{ $value | humanizeDuration
            }}
          description: >-
            It holds locks on that server. Get the outcome from the coordinator that prepared it,
            and commit it or roll it back accordingly.

      - alert: UntornLogContended
        # A restart on purpose changes the owner too, so only crashes and lost leaderships count.
        # Kubernetes waits up to five minutes before it restarts a container.
        expr: >-
          increase(untorn_log_conflicts_total[6m]) > 0
          or (increase(untorn_log_fenced_total[6m]) > 0
          and (changes(untorn_log_fenced_total[15m]) > 2 or (untorn_owner_epoch unless untorn_leader_known_info)))
          or (max_over_time(untorn_crashes_total[15m]) - min_over_time(untorn_crashes_total[15m]) > 2
          and changes(untorn_crashes_total[6m]) > 0)
        labels: { severity: critical }
        annotations:
          summary: Ownership of the transaction log keeps changing
          description: >-
            Either a process is in a restart loop, and its last log line gives the cause, or two
            processes are using the same transaction log, and one of them must be stopped.

      - alert: UntornHalted
        # The problem is not reported while the process makes another attempt.
        expr: >-
          max_over_time(untorn_problems{kind="halted"}[2m]) > 0
          unless ignoring (kind) untorn_ready_info == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: untorn cannot run, and replicates nothing
          description: >-
            `untorn status` prints the cause, such as an invalid or missing configuration. The source
            servers retain WAL in the meantime.

      - alert: UntornConfigurationOutdated
        expr: untorn_problems{kind="configuration-outdated"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: What untorn replicates may differ from the Helm values
          description: >-
            `untorn status` prints the difference. Run `helm upgrade` with its hooks.

      - alert: UntornNoLeader
        expr: untorn_leader_known_info == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A daemon on a shared transaction log sees no leader
          description: >-
            `untorn status` on that daemon shows why it is not taking over. Usually the transaction
            log's server is unreachable. The source servers retain WAL in the meantime.

      - alert: UntornNoStandby
        expr: untorn_eligible_standbys == 0 and max_over_time(untorn_eligible_standbys[1440m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: No standby is able to take over from the leader
          description: >-
            Replication continues. `untorn status` on the leader lists the standbys, and why each
            cannot take over.

      - alert: UntornMarkedTransactionTorn
        expr: increase(untorn_marker_faults_total{cause="given-up"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Only part of a marked transaction is visible
          description: >-
            One of its parts was abandoned. The daemon's log identifies the transaction and the
            part.

      - alert: UntornMemoryBudgetExhausted
        # Half of the budget is reserved in equal shares per stream. The shared half runs out first,
        # even if most of the reserved half is unused.
        expr: avg_over_time(untorn_memory_budget_free_bytes[5m]) / untorn_memory_budget_bytes < 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: >-
            Streams are waiting for memory: {{ $value | humanizePercentage }} of the budget is
            available
          description: >-
            A tablet or the transaction log's disk is slower than the sources. Run `untorn explain`
            on a waiting transaction to see which. If there are many streams, raise memory_budget.

      - alert: UntornNotReadyForFailover
        # A replica that only serves reports has such gaps on purpose, so this pages nobody.
        expr: untorn_promotion_gaps{kind="application"} > 0
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "The application may not work after a failover (gaps: {{ $value }})"
          description: Run `untorn promote --check` for the gaps, their remedies, and what would be lost.

      - alert: UntornCertificateExpiring
        expr: untorn_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}
          description: >-
            Write the renewed certificate to the same file. untorn loads it without a restart.

      - alert: UntornAbsent
        # If several installations are scraped, a healthy one hides the absence of another. Use a
        # separate rule with each installation's labels, as the chart does.
        expr: absent(untorn_owner_epoch)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No untorn process is being scraped
          description: >-
            If untorn is not running, its last log line gives the cause. Otherwise Prometheus cannot
            reach its metrics address. The source servers retain WAL while untorn is down.
