"""The Prometheus metrics of runs and servers, by name.

The exporters, the tests of the alert rules and the reference use these tables.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Metric(NamedTuple):
    """A metric.

    Attributes:
        kind: its Prometheus type.
        about: its help text.
        labels: its labels besides `run`, which all training metrics have.
    """

    kind: Literal["counter", "gauge", "histogram"]
    about: str
    labels: tuple[str, ...] = ()


TRAINING = {
    "hpcai_train_steps_total": Metric(
        "counter", "Steps done, with those before the run was resumed"
    ),
    "hpcai_train_samples_total": Metric(
        "counter", "Samples seen since this process began; of text its bytes"
    ),
    "hpcai_train_samples_per_second": Metric(
        "gauge", "Samples over the time of steps, in the last seconds"
    ),
    "hpcai_train_steps_per_second": Metric(
        "gauge", "Steps over their time, in the last seconds; absent in hpcai.train"
    ),
    "hpcai_train_logged": Metric(
        "gauge", "Last value of a name that a loop gave to Run.log", ("name",)
    ),
    "hpcai_train_loss": Metric("gauge", "Loss of the last step"),
    "hpcai_train_test_loss": Metric("gauge", "Loss on test data after the last epoch"),
    "hpcai_train_test_accuracy": Metric(
        "gauge", "Accuracy on test data after the last epoch, a fraction"
    ),
    "hpcai_train_learning_rate": Metric("gauge", "Learning rate of the last step"),
    "hpcai_train_gradient_norm": Metric("gauge", "Norm of the last step's gradient"),
    "hpcai_train_step_seconds_total": Metric("counter", "Time of steps"),
    "hpcai_train_communication_seconds_total": Metric(
        "counter", "Part of the steps' time that went to communication"
    ),
    "hpcai_train_ranks": Metric("gauge", "Ranks that train"),
    "hpcai_train_waiting_seconds_total": Metric(
        "counter", "Time that a rank waited for others (of up to 64 ranks)", ("rank",)
    ),
    "hpcai_train_waiting_share": Metric(
        "gauge", "Share of the last steps' time for which ranks waited for the slowest"
    ),
    "hpcai_train_late_rank": Metric("gauge", "Number of the rank for which the others waited"),
    "hpcai_train_stalled_seconds": Metric(
        "gauge", "Time for which rank 0 has been waiting in its present call"
    ),
    "hpcai_train_missing_rank": Metric(
        "gauge", "1 for a rank that has not come to this call (of one node)", ("rank",)
    ),
    "hpcai_train_recoveries_total": Metric("counter", "Recoveries from failed ranks"),
    "hpcai_train_lost_ranks_total": Metric("counter", "Ranks that failed"),
    "hpcai_train_checkpoint_timestamp_seconds": Metric(
        "gauge", "Time of the last complete checkpoint; before it, of the start"
    ),
    "hpcai_train_free_bytes": Metric("gauge", "Free space where the run writes"),
    "hpcai_train_residual": Metric(
        "gauge", "Norm of the residual of compression, on the rank where it is largest"
    ),
    "hpcai_train_joules_total": Metric(
        "counter", "Energy of all machines since this process began", ("source",)
    ),
    "hpcai_train_failed": Metric(
        "gauge", "1 once the run has ended by an error, with its class", ("error",)
    ),
    "hpcai_train_updated_timestamp_seconds": Metric(
        "gauge", "Time of these metrics; if it is long ago, the run is dead"
    ),
}
"""Metrics of a run. A metric without a value, such as energy without counters, is absent."""

SERVING = {
    "hpcai_requests_total": Metric("counter", "Requests by route and status", ("route", "status")),
    "hpcai_request_seconds": Metric("histogram", "Time of whole answers", ("route",)),
    "hpcai_first_token_seconds": Metric("histogram", "Time to the first token"),
    "hpcai_prompt_tokens_total": Metric("counter", "Tokens of prompts"),
    "hpcai_generated_tokens_total": Metric("counter", "Tokens that clients were sent"),
    "hpcai_ready": Metric("gauge", "Whether all ranks answer"),
    "hpcai_open_requests": Metric("gauge", "Requests that wait or are answered"),
    "hpcai_cache_pages_used": Metric("gauge", "Pages of the cache in use"),
    "hpcai_cache_pages_free": Metric("gauge", "Pages of the cache that are free"),
}
"""Metrics of a server, at its /metrics."""
