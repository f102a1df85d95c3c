"""What train/elastic/test_diverged_replicas.py shares with other tests."""

import numpy as np

from hpcai.comm import threads
from tests.support.strategies.local_sgd import of_softmax
from tests.support.train.planned import load, new_replica

RATE = 0.3

EVERY = 8

STEPS = 40

SOFTMAX = (
    f"--model softmax --optimizer sgd --lr {RATE} --batch 30 --steps {STEPS} --strategy "
    f"diloco:{EVERY}"
)


def reference(chosen, lost, after):
    """The outer parameters of DiLoCo on 4 replicas, of which one is lost in the exchange after so
    many steps, or none; in one process.
    """

    def begun(comm):
        dataset = load(chosen, comm)
        replica = new_replica(chosen, dataset, comm)
        return dataset, replica.model.layout, replica.params.copy()

    dataset, where, anchor = threads.run(1, begun)[0]
    own = [anchor] * 4
    momentum = np.zeros_like(anchor)
    for step in range(STEPS):
        own = [
            p - RATE * of_softmax(dataset, where, p, step, rank, len(own))
            for rank, p in enumerate(own)
        ]
        if step + 1 == after:
            del own[lost]
        if (step + 1) % EVERY == 0:
            change = anchor - np.mean(own, axis=0)
            momentum = 0.9 * momentum + change
            anchor = anchor - 0.7 * (change + 0.9 * momentum)
            own = [anchor] * len(own)
    return anchor
