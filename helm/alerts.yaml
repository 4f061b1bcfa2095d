# untorn's alerts, as plain Prometheus reads them. The chart makes its PrometheusRule of this file. Each has a section
# in the runbook (docs/runbook.md) and cases of firing and of silence in tests/helm/alerts.test.yaml.
groups:
  - name: untorn
    rules:
      - alert: UntornSafeTimeStuck
        expr: untorn_safe_time_lag_seconds > 5 * 60
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Readers of the replica see a state that is {{ $value | humanizeDuration }} old
          description: >-
            What is read is consistent, and old. `untorn status` names the stream that holds safe time, `untorn explain`
            says why a transaction waits.

      - alert: UntornStreamStopped
        expr: untorn_stream_state_info{state="stopped"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Stream {{ $labels.stream }} has stopped until somebody mends it
          description: >-
            `untorn status` prints the cause and the fix. Nothing is skipped or lost; the source server keeps WAL meanwhile.

      - alert: UntornCopyFailing
        expr: untorn_stream_copy_failing_info == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A table of {{ $labels.stream }} cannot be copied
          description: >-
            The replica lacks its rows, while other tables continue. `untorn status` prints the cause and the fix.

      - alert: UntornReplicaDiffers
        expr: sum without (state) (untorn_tables{state=~"different|unpublished|incomplete|unchecked"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Tables of {{ $labels.stream }} may differ from their source
          description: >-
            Other tables continue. `untorn status` names the tables, the cause and the fix.

      - alert: UntornTransactionIncomplete
        expr: untorn_problems{kind=~"transaction-incomplete|transaction-skipped"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A transaction was skipped, or shown without one of its parts
          description: >-
            `untorn status` names it, and the command that fixes or accepts it.

      - alert: UntornLagGrowing
        expr: untorn_stream_lag_seconds > 2 * 60 and deriv(untorn_stream_lag_seconds[10m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind and falls further behind
          description: >-
            If no records arrive, check the source server. If they do, the replica is too slow: check its tablets, disk and
            processor limits.

      - alert: UntornSourceWalRunningOut
        expr: >-
          untorn_source_wal_safe_bytes <= 0
          or predict_linear(untorn_source_wal_safe_bytes[30m], 240 * 60) < 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The server of {{ $labels.stream }} will give up its replication slot within 4 hours
          description: >-
            `untorn status` says why the slot is not read. Raising max_slot_wal_keep_size there gains time. Once the slot is
            lost, only a new copy helps.

      - alert: UntornProvisionalRecordsAgeing
        expr: untorn_provisional_records_oldest_seconds > 15 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A transaction has been neither committed nor aborted for {{ $value | humanizeDuration }}
          description: >-
            Mostly a session stays open at the source: find it in pg_stat_activity. `untorn explain` says what a transaction
            waits for.

      - alert: UntornPreparedOrphan
        expr: untorn_source_prepared_oldest_seconds > 30 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A transaction stands prepared at the server of {{ $labels.stream }} for {{ $value | humanizeDuration }}
          description: >-
            It holds locks there. Ask the coordinator that prepared it for the outcome, and commit or roll it back there as that
            says.

      - alert: UntornLogContended
        expr: >-
          increase(untorn_log_conflicts_total[15m]) > 0
          or (increase(untorn_log_fenced_total[15m]) > 0 unless untorn_leader_known_info)
          or max_over_time(untorn_owner_epoch[15m]) - min_over_time(untorn_owner_epoch[15m]) > 2
        labels: { severity: critical }
        annotations:
          summary: The transaction log changes its owner again and again
          description: >-
            A process is restarted in a loop, and its last log line says why. Or two processes have the same log: stop one of
            them.

      - alert: UntornNoLeader
        expr: untorn_leader_known_info == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A daemon on the shared log neither leads nor hears a leader
          description: >-
            `untorn status` there says why it does not take over. Mostly the log's server is away. The sources keep WAL meanwhile.

      - alert: UntornNoStandby
        expr: untorn_eligible_standbys == 0 and max_over_time(untorn_eligible_standbys[1440m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: No daemon would take over from the leader any more
          description: >-
            Replication runs. `untorn status` at the leader lists the standbys, and why each would not follow.

      - alert: UntornMarkedTransactionTorn
        expr: increase(untorn_marker_faults_total{cause="given-up"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Readers see a part of a marked transaction
          description: >-
            One of its parts was not committed within parts_within. The log names the transaction and the part.

      - alert: UntornMemoryBudgetExhausted
        # Half of the budget is kept in equal shares, one a stream: the other half runs out first, whatever is in use.
        expr: avg_over_time(untorn_memory_budget_free_bytes[5m]) / untorn_memory_budget_bytes < 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Streams wait for memory: {{ $value | humanizePercentage }} of the budget is left to them"
          description: >-
            A tablet or the log's disk is slower than the sources: `untorn explain` of a waiting transaction names it. With
            many streams, raise memory_budget.

      - alert: UntornCertificateExpiring
        expr: untorn_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}
          description: Renew it into the same file. untorn uses it without a restart.

      - alert: UntornAbsent
        # Where several installations are scraped, one of them that is well hides that another is gone: name each one's labels in
        # a rule of its own, as the chart does.
        expr: absent(untorn_owner_epoch)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No process of untorn is scraped
          description: >-
            If it does not run, its last log line says why. If it runs, Prometheus does not reach its metrics address. The sources
            keep WAL until it is back.
