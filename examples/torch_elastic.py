"""Training that goes on when a rank dies.

until mpirun -n 2 python examples/torch_elastic.py; do sleep 1; done
"""

import os

import torch
import torch.distributed as dist

import hpcai.torch  # noqa: F401  # the backend; it ends all ranks when one dies

EPOCHS = 1000
FILE = "checkpoint.pt"

if __name__ == "__main__":
    dist.init_process_group("hpcai")
    net = torch.nn.Sequential(torch.nn.Linear(5, 64), torch.nn.ReLU(), torch.nn.Linear(64, 5))
    optimizer = torch.optim.Adam(net.parameters(), 0.001)
    saved = torch.load(FILE) if os.path.exists(FILE) else {"epoch": 0}
    if saved["epoch"]:
        net.load_state_dict(saved["net"])
        optimizer.load_state_dict(saved["optimizer"])
    # all ranks begin with rank 0's parameters
    model = torch.nn.parallel.DistributedDataParallel(net)
    for epoch in range(saved["epoch"], EPOCHS):
        x = torch.rand(
            64,
            5,
            generator=torch.Generator().manual_seed(
                epoch * dist.get_world_size() + dist.get_rank()
            ),
        )
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), x.argmax(1)).backward()
        optimizer.step()
        if dist.get_rank() == 0 and epoch % 10 == 9:
            torch.save(
                {"epoch": epoch + 1, "net": net.state_dict(), "optimizer": optimizer.state_dict()},
                f"{FILE}.part",
            )
            os.replace(f"{FILE}.part", FILE)  # atomic
    print(
        f"rank {dist.get_rank()} of {dist.get_world_size()}: epochs {saved['epoch']} to {EPOCHS}\n",
        end="",
    )
