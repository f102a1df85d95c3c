"""A program for Horovod whose ranks have different numbers of batches, and words by embeddings with
sparse gradients.
"""

import torch

import hpcai.torch.horovod as hvd


def main(sparse_as_dense=False):
    """Train until the last rank has no more data; returns the parameters and the rank that had
    most.
    """
    hvd.init()
    torch.manual_seed(0)
    words = torch.nn.Embedding(50, 6, sparse=True)
    output = torch.nn.Linear(6, 2)
    named = [*words.named_parameters("words"), *output.named_parameters("output")]
    optimizer = torch.optim.SGD([p for _, p in named], lr=0.1)
    optimizer = hvd.DistributedOptimizer(
        optimizer, named_parameters=named, sparse_as_dense=sparse_as_dense
    )
    source = torch.Generator().manual_seed(hvd.rank())
    for _ in range(3 + 2 * hvd.rank()):
        text = torch.randint(50, (4, 7), generator=source)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(output(words(text).mean(1)), text[:, 0] % 2).backward()
        optimizer.step()
    last = hvd.join()
    hvd.broadcast_parameters(dict(named), root_rank=last)
    return torch.cat([p.detach().flatten() for _, p in named]), last
