"""Reinforcement learning on several ranks: PPO and evolution strategies.

Environments are gymnasium's, or coupled solvers.
"""

from hpcai.tools.rl.agent import Agent
from hpcai.tools.rl.checkpoints import load
from hpcai.tools.rl.environments import Environments
from hpcai.tools.rl.evolution import evolution_strategies
from hpcai.tools.rl.loop import LoopOptions
from hpcai.tools.rl.policy_gradient import ppo
from hpcai.tools.rl.solver_env import SolverEnv

__all__ = [
    "Agent",
    "Environments",
    "LoopOptions",
    "SolverEnv",
    "evolution_strategies",
    "load",
    "ppo",
]
