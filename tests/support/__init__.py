"""What the tests, the simulator and the benchmarks share.

No test module imports another one.
"""

from pathlib import Path

# The top of the repository.
ROOT = Path(__file__).parents[2]
