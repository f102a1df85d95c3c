"""Strategies: how replicas of one model agree.

A strategy can wrap another; strategy.py has the protocol.

A new strategy is a file here and a row in named.py, where `remark` and `extra_arrays` describe it
too. A strategy that makes its own steps implements `Strategy.run`, as decentralized/push_sum.py
does.
"""
