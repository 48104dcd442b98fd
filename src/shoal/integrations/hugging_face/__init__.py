"""Patches of Accelerate and Transformers that a script needs before it has a trainer.

They are outside the two adapters' packages, because ``--adapt`` applies each while the script is still
importing the framework.
"""
