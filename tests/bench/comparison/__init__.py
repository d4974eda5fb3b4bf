"""The parts of compare.py and capacity.py."""
