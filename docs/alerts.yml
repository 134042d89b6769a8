# Prometheus alert rules for the metrics of MetricsView. The HEALTH_THRESHOLDS option sets their thresholds.
# When an alert fires, `manage.py pgqueue status` names the affected job, schedule or worker.
# The database label is present only if the queue has several databases.
groups:
  - name: pgqueue
    rules:
      - alert: QueueStuck
        expr: max by (database, queue, health) (pgqueue_queue_critical) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Queue {{ $labels.queue }} is {{ $labels.health }}.
      - alert: QueueBehind
        expr: max by (database, queue) (pgqueue_queue_health{health="behind"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Jobs in queue {{ $labels.queue }} are waiting too long for a worker.
      - alert: QueuePaused
        expr: max by (database) (pgqueue_problems_by_kind{kind="paused"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Jobs are waiting too long in a paused queue.
      - alert: LimitStalled
        expr: max by (database) (pgqueue_problems_by_kind{kind="stalled_limit"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Long-running jobs occupy a concurrency limit and block other jobs.
      - alert: LimitPaused
        expr: max by (database) (pgqueue_problems_by_kind{kind="paused_limit"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Jobs are waiting too long for a limit that a job has paused.
      - alert: RateLimitUnused
        expr: max by (database) (pgqueue_problems_by_kind{kind="unused_rate"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Rate-limited jobs find no free slot, and start more slowly than their rate allows.
      - alert: JobRunningTooLong
        expr: max by (database) (pgqueue_problems_by_kind{kind="long_running"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A job has been running for too long and may be hung.
      - alert: UnknownTask
        expr: max by (database) (pgqueue_problems_by_kind{kind="unknown_task"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Jobs are postponed, because a worker has no matching task.
      - alert: ScheduleOverdue
        expr: max by (database) (pgqueue_problems_by_kind{kind="schedule_overdue"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A schedule is due, but no worker has enqueued its job.
      - alert: ScheduledRunFailed
        expr: max by (database) (pgqueue_problems_by_kind{kind="schedule_failed"}) > 0
        labels:
          severity: warning
        annotations:
          summary: The latest finished job of a schedule has failed permanently.
      - alert: ScheduleError
        expr: max by (database) (pgqueue_problems_by_kind{kind="schedule_error"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: An error prevents a schedule from enqueueing jobs.
      - alert: RepeatedFailures
        expr: max by (database) (pgqueue_problems_by_kind{kind="failures"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A task keeps failing with the same error.
      - alert: WorkerDead
        expr: max by (database) (pgqueue_problems_by_kind{kind="dead_worker"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A worker has stopped sending heartbeats.
      - alert: AttemptsRejected
        expr: max by (database) (pgqueue_problems_by_kind{kind="rejections"}) > 0
        labels:
          severity: warning
        annotations:
          summary: A worker lost its lease, so a job may have run twice.
      - alert: OldSnapshot
        expr: max by (database) (pgqueue_problems_by_kind{kind="snapshot"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: An old database snapshot is holding back VACUUM.
      - alert: TooManyQueues
        expr: max by (database) (pgqueue_problems_by_kind{kind="too_many_queues"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: There are too many queues for the health check to cover.
      - alert: DatabaseUnavailable
        expr: min by (database) (pgqueue_database_up) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The queue's database {{ $labels.database }} is unavailable.
      - alert: QueueMetricsMissing
        expr: absent(pgqueue_workers)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape the queue metrics.
