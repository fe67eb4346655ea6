"""Helpers shared by the tests, the simulator and the benchmarks.

Shared code goes here because test modules never import each other.
"""

from pathlib import Path

# The root directory of the repository.
ROOT = Path(__file__).parents[2]
