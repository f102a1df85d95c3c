# Alerts and recorded series for runs and for hpcai.serve. Prometheus reads this file by `rule_files`.
# Thresholds are for runs of hours on a cluster of one's own; change them here.
# An alert fires at the latest at the second evaluation after its cause shows in the metrics.

groups:
  - name: hpcai
    interval: 1m
    rules:
      # A file of metrics outlives a run that was killed. Only metrics that are still written count.
      - record: run:hpcai_train_alive
        expr: hpcai_train_updated_timestamp_seconds > time() - 90

      - alert: HpcaiNotFinite
        expr: hpcai_train_failed{error="NonFiniteError"} == 1 and on (instance, run) hpcai_train_updated_timestamp_seconds > time() - 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} ended: a loss or gradient was NaN or infinite"
          description: "Its last line on stderr names the layer and the last good checkpoint. Try a smaller --lr or --clip-norm 1."

      # A loop of your own goes on with such a loss. NaN and infinity are the numbers whose product with 0 is not 0.
      - alert: HpcaiLossNotFinite
        expr: hpcai_train_logged{name="loss"} * 0 != 0 and on (instance, run) run:hpcai_train_alive
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} goes on with a loss that is NaN or infinite"
          description: "Stop it before new checkpoints replace the good ones. metrics.jsonl shows the first such step."

      - alert: HpcaiRunFailed
        expr: hpcai_train_failed{error!="NonFiniteError"} == 1 and on (instance, run) hpcai_train_updated_timestamp_seconds > time() - 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} ended by {{ $labels.error }}"
          description: "events.jsonl in its folder has the message. --resume auto continues from the last checkpoint."

      - alert: HpcaiRunGone
        expr: >-
          (hpcai_train_updated_timestamp_seconds < time() - 90 and hpcai_train_updated_timestamp_seconds > time() - 3600)
          unless on (instance, run) hpcai_train_failed
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} tells nothing any more"
          description: "It was killed without a word, or its rank 0 is frozen. This alert ends after an hour, or when the file is removed."

      - alert: HpcaiRankSilent
        expr: hpcai_train_stalled_seconds > 60 and on (instance, run) run:hpcai_train_alive
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }}: all wait for a rank since {{ $value | humanizeDuration }}"
          description: "hpcai_train_missing_rank names ranks of rank 0's node; at --stall-timeout the run ends with a report of all."

      - alert: HpcaiStraggler
        expr: hpcai_train_waiting_share > 0.2 and on (instance, run) run:hpcai_train_alive
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: ranks wait {{ $value | humanizePercentage }} of the time for one that is slower"
          description: "hpcai_train_late_rank is its number. --balance auto gives it fewer samples."

      - alert: HpcaiSlower
        expr: >-
          hpcai_train_samples_per_second < 0.75 * quantile_over_time(0.5, hpcai_train_samples_per_second[1h] offset 5m)
          and on (instance, run) run:hpcai_train_alive
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }} makes {{ $value | humanize }} samples a second, over a quarter fewer than in the hour before"
          description: "Look at communication, waiting, and what else runs on its machines."

      - alert: HpcaiStepsSlower
        expr: >-
          hpcai_train_steps_per_second < 0.75 * quantile_over_time(0.5, hpcai_train_steps_per_second[1h] offset 5m)
          and on (instance, run) run:hpcai_train_alive
          unless on (instance, run) hpcai_train_samples_per_second
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }} makes {{ $value | humanize }} steps a second, over a quarter fewer than in the hour before"
          description: "Look at what else runs on its machines."

      - alert: HpcaiCheckpointOld
        expr: time() - hpcai_train_checkpoint_timestamp_seconds > 3600 and on (instance, run) run:hpcai_train_alive
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }} would lose {{ $value | humanizeDuration }} of work"
          description: "Checkpoints are too rare (--checkpoint-steps), or cannot be written: see the run's stderr."

      - alert: HpcaiDiskFull
        expr: hpcai_train_free_bytes < 2e9 and on (instance, run) run:hpcai_train_alive
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.run }} has {{ $value | humanize1024 }}B left for its checkpoints"
          description: "The run goes on without checkpoints when the disk is full. --keep-checkpoints 1 needs less."

      - alert: HpcaiResidualGrows
        expr: >-
          hpcai_train_residual > 2 * quantile_over_time(0.5, hpcai_train_residual[1h] offset 5m)
          and on (instance, run) run:hpcai_train_alive
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.run }}: the residual of compression has doubled"
          description: "Error feedback does not keep up. Take a weaker --compress or a smaller --lr."

      - alert: HpcaiServerNotReady
        expr: hpcai_ready == 0 or up{job="hpcai-serve"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} answers no requests"
          description: "A rank is frozen or has failed, or the server is gone: see its stderr."

  - name: hpcai-speed
    interval: 1m
    rules:
      - record: run:hpcai_train_step_seconds:rate5m
        expr: rate(hpcai_train_step_seconds_total[5m]) / rate(hpcai_train_steps_total[5m])
      - record: run:hpcai_train_communication_share:rate5m
        expr: rate(hpcai_train_communication_seconds_total[5m]) / rate(hpcai_train_step_seconds_total[5m])
      - record: run:hpcai_train_watts:rate5m
        expr: sum by (instance, run) (rate(hpcai_train_joules_total[5m]))
      - record: instance:hpcai_request_seconds:p99
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(hpcai_request_seconds_bucket[5m])))
