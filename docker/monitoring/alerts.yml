# Prometheus alert rules for an atoll run. docs/reference/monitoring.md describes them and the metrics.
groups:
  - name: atoll
    rules:
      - alert: AtollRunStalled
        expr: |
          time() - atoll_last_outer_step_timestamp_seconds > 600
          unless time() - atoll_last_outer_step_timestamp_seconds < 5 * atoll_outer_step_duration_seconds
          unless atoll_finished == 1
          unless atoll_paused == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The run takes no outer steps. Its web page says what the next round is waiting for.

      - alert: AtollRunDiverging
        expr: |
          atoll_validation_loss > 1.5 * atoll_best_validation_loss > atoll_best_validation_loss + 1
          or atoll_train_loss > 1.5 * atoll_best_train_loss > atoll_best_train_loss + 1
          or 2 * atoll_non_finite_peers > clamp_min(atoll_nodes, 1)
          or 2 * atoll_diverged_peers > clamp_min(atoll_nodes, 1)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The loss has risen sharply or is not finite. A lower learning rate usually helps.

      - alert: AtollBelowQuorum
        expr: atoll_nodes < atoll_quorum unless atoll_finished == 1 unless atoll_paused == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Too few nodes are present for a round.

      - alert: AtollMonitorDown
        expr: up{job="atoll"} == 0 or time() - atoll_last_update_timestamp_seconds > 120
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The peer that serves the metrics does not answer or has stopped polling the run.
