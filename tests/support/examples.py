"""The examples that run as they are, on 2 ranks."""

RUN = {
    "allreduce": ((), "2 ranks: sum of means 3, largest rank 1, a chunk of 500,000"),
    "mpi4py_host": ((), "2 ranks: the wave function has norm 1.000"),
    "jax_gradients": ((), "2 ranks: energy 0.50"),
    "own_model": ((), "[0 1 2] "),
    "diffusion": ((), "a new plate of (16, 16): mean error 0."),
    "own_codec": ((), "true sum of means 0.150, delivered 0.150"),
    "own_gradients": ((), "[3. 4.] "),
    "torch_gradients": ((), "loss "),
    "torch_ddp": ((), "of 2: loss "),
    "torch_fsdp2": ((), "of 2: loss "),
    "torch_elastic": ((), "of 2: epochs 0 to 1000"),
    "torch_horovod": ((), "2 ranks: loss "),
    "torch_trainer": ((), "2 ranks over mpi: loss "),
    "torch_lightning": ((), "2 ranks over hpcai: loss "),
    "language_model": (("text.txt", "steps=20", "mesh=tp=2"), "nats a byte; next byte b"),
}
"""Each example's arguments, and a part of its last line of output."""
