"""The cases of features.py."""
