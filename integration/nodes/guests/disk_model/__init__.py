"""Runs random guest operations on real nodes, and compares all data with a model. See README.md."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "support"))
