"""Reinforcement learning on several ranks: gymnasium's environments and coupled solvers, PPO and
evolution strategies.
"""

from hpcai.rl.agent import Agent
from hpcai.rl.checkpoints import load
from hpcai.rl.environments import Environments
from hpcai.rl.evolution import evolution_strategies
from hpcai.rl.policy_gradient import ppo
from hpcai.rl.solver_env import SolverEnv

__all__ = ["Agent", "Environments", "SolverEnv", "evolution_strategies", "load", "ppo"]
