"""Reinforcement learning on several ranks: PPO and evolution strategies.

Environments are gymnasium's, or coupled solvers.
"""

from hpcai.rl.agent import Agent
from hpcai.rl.checkpoints import load
from hpcai.rl.environments import Environments
from hpcai.rl.evolution import evolution_strategies
from hpcai.rl.loop import LoopOptions
from hpcai.rl.policy_gradient import ppo
from hpcai.rl.solver_env import SolverEnv

__all__ = [
    "Agent",
    "Environments",
    "LoopOptions",
    "SolverEnv",
    "evolution_strategies",
    "load",
    "ppo",
]
