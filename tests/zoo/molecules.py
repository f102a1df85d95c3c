"""Synthetic input for the atomistic packages."""

from __future__ import annotations

from typing import Any

import numpy as np

BOX = 10.0


def waters(count: int) -> list[Any]:
    """Return distorted water molecules as ASE's `Atoms`, with a Morse potential's energy and forces.

    All differ, so a rank that reads another's samples changes the weights.
    """
    from ase import Atoms
    from ase.calculators.morse import MorsePotential

    at_rest = np.array([[0, 0, 0], [1, 0, 0], [-0.2, 1, 0]]) + BOX / 2
    molecules = []
    for positions in np.random.default_rng(0).normal(at_rest, 0.08, (count, 3, 3)):
        molecule = Atoms("OHH", positions, cell=[BOX] * 3, pbc=True)
        molecule.calc = MorsePotential(rho0=2)
        molecule.get_forces()
        molecules.append(molecule)
    return molecules
