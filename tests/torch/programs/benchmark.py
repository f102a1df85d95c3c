"""A program for Horovod in the form of its synthetic benchmark, but for the import: gradients in
groups, images a second.
"""

import argparse
import timeit

import numpy as np
import torch
from torch.nn import functional as F

import hpcai.torch.horovod as hvd

parser = argparse.ArgumentParser()
parser.add_argument("--fp16-allreduce", action="store_true")
parser.add_argument("--batch-size", type=int, default=16)
parser.add_argument("--num-warmup-batches", type=int, default=2)
parser.add_argument("--num-batches-per-iter", type=int, default=3)
parser.add_argument("--num-iters", type=int, default=4)
parser.add_argument("--num-groups", type=int, default=2)
parser.add_argument("--no-cuda", action="store_true")
parser.add_argument("--use-adasum", action="store_true")
args = parser.parse_args()
args.cuda = not args.no_cuda and torch.cuda.is_available()

hvd.init()
assert hvd.mpi_threads_supported()
torch.manual_seed(1)
model = torch.nn.Sequential(
    torch.nn.Conv2d(3, 6, 3, stride=2),
    torch.nn.BatchNorm2d(6),
    torch.nn.ReLU(),
    torch.nn.Flatten(),
    torch.nn.Linear(294, 10),
)
lr_scaler = hvd.size() if not args.use_adasum else 1
if args.cuda:
    model.cuda()
    if args.use_adasum and hvd.nccl_built():
        lr_scaler = hvd.local_size()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01 * lr_scaler)
compression = hvd.Compression.fp16 if args.fp16_allreduce else hvd.Compression.none
optimizer = hvd.DistributedOptimizer(
    optimizer,
    named_parameters=model.named_parameters(),
    compression=compression,
    op=hvd.Adasum if args.use_adasum else hvd.Average,
    num_groups=args.num_groups,
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)

torch.manual_seed(hvd.rank())
data = torch.randn(args.batch_size, 3, 16, 16)
target = torch.LongTensor(args.batch_size).random_() % 10
losses = []


def benchmark_step():
    optimizer.zero_grad()
    loss = F.cross_entropy(model(data), target)
    loss.backward()
    optimizer.step()
    losses.append(loss.item())


def log(s, nl=True):
    if hvd.rank() != 0:
        return
    print(s, end="\n" if nl else "")


log(f"Batch size: {args.batch_size}\nNumber of {'GPU' if args.cuda else 'CPU'}s: {hvd.size()}")
timeit.timeit(benchmark_step, number=args.num_warmup_batches)
img_secs = []
for x in range(args.num_iters):
    time = timeit.timeit(benchmark_step, number=args.num_batches_per_iter)
    img_secs.append(args.batch_size * args.num_batches_per_iter / time)
    log(f"Iter #{x}: {img_secs[-1]:.1f} img/sec")
mean, conf = hvd.grouped_allreduce(
    [torch.tensor(np.mean(img_secs)), torch.tensor(1.96 * np.std(img_secs))], name="img_secs"
)
log(f"Total img/sec on {hvd.size()} rank(s): {hvd.size() * mean:.1f} +-{hvd.size() * conf:.1f}")
hvd.broadcast_parameters(
    {name: x for name, x in model.named_buffers() if x.is_floating_point()}, root_rank=0
)
