"""The set-ups of tests/torch/programs/lightning_set_ups.py, and what a resume of each gives."""

PROMISED = "manual accumulation plain_loader injected acting_hook sums crash_after_step residuals"

TWO_RANKS = """plateau one_cycle torchdata with_time injected_stateful moving_best
plateau_by_steps max_steps early_stopping hpcai_loader frequent_validation
sized_stream asynchronous injected_early injected_subset weighted subclass plain_workers
plain_persistent mixed_loaders plain_accumulation injected_workers listed
torchdata_fixed_samples torchdata_wrapped torchdata_weighted
drawn_reloads drawn_stateful drawn_datamodule drawn_validation crash_after_validation
crash_with_residuals"""

ONE_RANK = """accumulation_schedule torchdata_shuffle rare_validation no_validation
manual_optimization bf16 limited_batches workers persistent_workers two_loaders reloads
shuffle weights_only linked_last on_exception logger batch_start stream torchdata_workers
epoch_start swa plateau_of_training rare_reloads no_last versioned_folder own_loader injected
sequential unbatched own_generator weighted batch_sampler plain_workers plain_persistent
generator_and_workers plain_reloads own_batches two_shuffled generator_of_data versioned_best
two_shuffled_of_ours requeue_signal best_of_training
torchdata_weighted drawn_reloads drawn_stateful drawn_datamodule drawn_by_own_generator
drawn_by_epoch unsaved_reloads unfreezing crash_with_hook crash_after_epoch own_sampler own_loop
plain_stream stream_in_workers stateful_stream next_shard"""

OTHER_DRAWS = ("torchdata_workers",)
"""These get the same samples, but augment them with other random numbers. All others are equal."""
