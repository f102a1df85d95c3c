"""The set-ups of tests/torch/programs/lightning_set_ups.py, and what a resume of each gives."""

PROMISED = "manual accumulation plain_loader injected"

TWO_RANKS = """plateau one_cycle torchdata with_time injected_stateful moving_best
plateau_by_steps max_steps early_stopping hpcai_loader frequent_validation
sized_stream asynchronous injected_early injected_subset weighted subclass plain_workers
plain_persistent mixed_loaders plain_accumulation injected_workers listed
torchdata_fixed_samples torchdata_wrapped torchdata_wrapped_with_time torchdata_weighted
drawn_reloads drawn_stateful drawn_datamodule drawn_validation"""

ONE_RANK = """accumulation_schedule torchdata_shuffle rare_validation no_validation
manual_optimization bf16 limited_batches workers persistent_workers two_loaders reloads
shuffle weights_only linked_last on_exception logger batch_start stream torchdata_workers
epoch_start swa plateau_of_training rare_reloads no_last versioned_folder own_loader injected
sequential unbatched own_generator weighted batch_sampler plain_workers plain_persistent
generator_and_workers plain_reloads own_batches two_shuffled generator_of_data versioned_best
two_shuffled_of_ours requeue_signal best_of_training own_batches_with_time two_shuffled_with_time
torchdata_weighted drawn_reloads drawn_stateful drawn_datamodule drawn_by_own_generator
drawn_by_epoch unsaved_reloads"""

EQUAL_THOUGH_WARNED = """with_time own_batches_with_time two_shuffled_with_time plain_workers
plain_persistent generator_and_workers torchdata_fixed_samples torchdata_wrapped_with_time"""

CURES = {
    "plain_workers": "only if loading them draws random numbers",
    "plain_persistent": "hpcai.torch.data.StatefulDataLoader",
    "generator_and_workers": "hpcai.torch.data.StatefulDataLoader",
    "own_batches": "torchdata's StatefulDataLoader",
    "two_shuffled": "hpcai.torch.data.StatefulDataLoader",
    "generator_of_data": "on_save_checkpoint",
    "drawn_by_own_generator": "numpy.random.default_rng(self.trainer.current_epoch)",
    "with_time": "--signal-seconds",
    "own_batches_with_time": "--signal-seconds",
    "two_shuffled_with_time": "--signal-seconds",
    "torchdata_fixed_samples": "only if loading them draws random numbers",
    "torchdata_wrapped": "hpcai.torch.data.StatefulDataLoader",
    "torchdata_wrapped_with_time": "--signal-seconds",
    "torchdata_weighted": "a DistributedSampler",
    "stream": "__len__",
    "torchdata_workers": "hpcai.torch.data.StatefulDataLoader",
    "epoch_start": "on_train_batch_start",
    "swa": "--signal-seconds",
    "plateau_of_training": "Monitor a metric of validation_step",
    "best_of_training": "ModelCheckpoint monitors",
    "rare_reloads": "reload_dataloaders_every_n_epochs=1",
}
"""The set-ups that are warned of. All others must be equal, and get no warning."""
